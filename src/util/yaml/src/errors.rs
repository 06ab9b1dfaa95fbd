//! Other formats of the parser's errors. It exposes their parts only as text.

use crate::{Error, aliases::EXCESSIVE_ALIASING};

/// Formats an error like Go's decoder, whose line numbers are 0-based for parser errors and 1-based for scanner errors.
pub fn go_message(error: &Error) -> String {
    let text = error.to_string();
    if text.contains(EXCESSIVE_ALIASING) {
        return format!("yaml: {EXCESSIVE_ALIASING}");
    }

    let (problem, context) = text.split_once(", while ").unwrap_or((&text, ""));
    let line_number = |text: &str| {
        text.rsplit_once(" at line ").and_then(|(_, line_number)| line_number.split(' ').next()?.parse::<u64>().ok())
    };
    let what = problem.rsplit_once(" at line ").map_or(problem, |(what, _)| what);
    let scans = u64::from(context.starts_with("scanning"));
    let lines = [line_number(context), line_number(problem)].into_iter().flatten().map(|line| line.saturating_sub(1));
    match lines.into_iter().find(|line| *line != 0) {
        Some(line) => format!("yaml: line {}: {what}", line + scans),
        None => format!("yaml: {what}"),
    }
}

/// Formats an error without the offending value, which may be a password.
pub fn without_value(error: &Error) -> String {
    let message = error.to_string();
    let found = message.split_once("invalid type: ").or_else(|| message.split_once("invalid value: "));
    let Some((path, rest)) = found else { return message };

    let expected = rest.rsplit_once(", expected ").map_or("another type", |(_, expected)| expected);
    format!("{path}expected {expected}")
}
