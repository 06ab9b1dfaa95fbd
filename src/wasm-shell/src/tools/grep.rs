//! `grep`.

use regex::bytes::{Regex, RegexBuilder};

use super::{ToolError, ToolResult};
use crate::{Input, options::Options, process::Process};

const LINE_BYTES_MAX: usize = 1 << 20;
const PATTERN_BYTES_MAX: usize = 4096;
const COMPILED_PATTERN_BYTES_MAX: usize = 1 << 20;

pub(super) async fn grep(process: &Process) -> ToolResult {
    let mut options = Options::parse(process.args(), "EFce:inqvx")?;
    let mut patterns: Vec<&str> = options.values('e').collect();
    if patterns.is_empty() {
        options.required_operands()?;
        patterns.push(options.operands.remove(0));
    }
    let regex = compile(&patterns.join("\n"), &options)?;

    let (mut matched, mut failed) = (false, false);
    for path in options.operands_or("-") {
        let Some(input) = process.check(path, process.open_input(path)).await else {
            failed = true;
            continue;
        };
        let prefix = if options.operands.len() > 1 { format!("{path}:") } else { String::new() };
        matched |= search(process, &options, &regex, &input, &prefix).await?;
        if matched && options.has('q') {
            break;
        }
    }
    Ok(if failed { 2 } else { (!matched).into() })
}

async fn search(
    process: &Process,
    options: &Options<'_>,
    regex: &Regex,
    input: &Input,
    prefix: &str,
) -> Result<bool, ToolError> {
    let mut matches = 0_u64;
    for number in 1_u64.. {
        let line = input.read_line(LINE_BYTES_MAX).await?;
        if line.is_empty() {
            break;
        }
        let line = line.strip_suffix(b"\n").unwrap_or(&line);
        if regex.is_match(line) == options.has('v') {
            continue;
        }

        matches += 1;
        if options.has('q') {
            return Ok(true);
        }
        if !options.has('c') {
            let prefix = if options.has('n') { format!("{prefix}{number}:") } else { prefix.to_owned() };
            process.print([prefix.as_bytes(), line, b"\n"].concat()).await?;
        }
    }

    if options.has('c') && !options.has('q') {
        process.print(format!("{prefix}{matches}\n")).await?;
    }
    Ok(matches > 0)
}

/// Compiles patterns that are separated by newlines.
fn compile(patterns: &str, options: &Options<'_>) -> Result<Regex, ToolError> {
    if patterns.len() > PATTERN_BYTES_MAX {
        return Err(ToolError::usage(format!("pattern is longer than {PATTERN_BYTES_MAX} bytes")));
    }

    let alternatives = patterns.split('\n').map(|pattern| match options.has('F') {
        true => regex::escape(pattern),
        false => translate(pattern, options.has('E')),
    });
    let pattern = alternatives.collect::<Vec<_>>().join("|");
    RegexBuilder::new(&if options.has('x') { format!("^(?:{pattern})$") } else { pattern })
        .case_insensitive(options.has('i'))
        .size_limit(COMPILED_PATTERN_BYTES_MAX)
        .build()
        .map_err(|_| ToolError::usage(format!("invalid or unsupported regular expression {patterns:?}")))
}

/// Translates a POSIX basic or extended regular expression to the syntax of the `regex` crate.
fn translate(pattern: &str, extended: bool) -> String {
    let is_swapped = |char: char| !extended && "+?(){}|".contains(char);
    let mut translated = String::new();
    let mut chars = pattern.chars().peekable();

    while let Some(char) = chars.next() {
        match char {
            '\\' => match chars.next() {
                Some(next) if is_swapped(next) => translated.push(next),
                next => translated.extend(['\\'].into_iter().chain(next)),
            },
            '[' => {
                translated.push('[');
                translated.extend(chars.next_if_eq(&'^'));
                translated.extend(chars.next_if_eq(&']'));
                while let Some(member) = chars.next_if(|member| *member != ']') {
                    if member == '[' && chars.peek() == Some(&':') {
                        translated.push('[');
                        translated.extend(chars.by_ref().take_while(|char| *char != ']').chain([']']));
                    } else {
                        translated.extend("\\[&~".contains(member).then_some('\\').into_iter().chain([member]));
                    }
                }
            }
            // In a basic expression, these are special only in certain positions.
            '*' if !extended && matches!(translated.as_str(), "" | "^") => translated.push_str("\\*"),
            '$' if !extended && chars.peek().is_some_and(|next| *next != '\\') => translated.push_str("\\$"),
            '^' if !extended && !translated.is_empty() && !translated.ends_with(['(', '|']) => {
                translated.push_str("\\^");
            }
            _ => translated.extend(is_swapped(char).then_some('\\').into_iter().chain([char])),
        }
    }
    translated
}
