//! The rules that divide requests between a main Ingress and its canary.

use ingress_config::{FieldMatch, ValueMatch, compile_regex};

use super::{
    Invalid, Options, Reader,
    reader::{blame, is_token},
};

const DEFAULT_TOTAL_WEIGHT: u32 = 100;

#[derive(Debug, Clone, Default)]
pub struct Canary {
    /// Conditions on a header in precedence order, each with whether its requests go to the canary.
    pub overrides: Vec<(FieldMatch, bool)>,
    /// The shares of the remaining requests.
    pub weight: u32,
    pub main_weight: u32,
}

impl Options {
    pub(super) fn read_canary(&mut self, reader: &Reader<'_>) -> Result<(), Invalid> {
        let is_canary = reader.flag("canary");
        if matches!(is_canary, Ok(None | Some(false))) {
            return Ok(());
        }
        // An invalid canary is still a canary. As an ordinary Ingress it would close the main Ingress's paths.
        let canary = self.canary.insert(Canary::default());
        is_canary?;

        let parse_total = |value: &str| value.parse().ok().filter(|total| *total > 0);
        let total = reader.parse("canary-weight-total", "a positive integer", parse_total)?;
        let total = total.unwrap_or(DEFAULT_TOTAL_WEIGHT);
        canary.weight = reader.number("canary-weight")?.unwrap_or(0).min(total);
        canary.main_weight = total - canary.weight;

        if let Some(name) = reader.parse("canary-by-header", "a header name", |name| is_token(name).then_some(name))? {
            blame("canary-by-header", ingress_config::parse_header_name(name))?;
            let condition = |(value, is_canary)| (FieldMatch { name: name.to_ascii_lowercase(), value }, is_canary);
            canary.overrides.extend(header_values(reader)?.into_iter().map(condition));
        }

        if let Some(name) = reader.parse("canary-by-cookie", "a cookie name", |name| is_token(name).then_some(name))? {
            let name: String =
                name.bytes().flat_map(|byte| format!("\\x{byte:02X}").into_bytes()).map(char::from).collect();
            for (value, is_canary) in [("always", true), ("never", false)] {
                // The proxy joins several Cookie headers with commas.
                let pattern = format!(r"(?:.*[;,]\s*)?{name}={value}\s*(?:[;,].*)?");
                blame("canary-by-cookie", compile_regex(&pattern))?;
                let condition = FieldMatch { name: "cookie".to_owned(), value: ValueMatch::Regex(pattern) };
                canary.overrides.push((condition, is_canary));
            }
        }
        Ok(())
    }
}

fn header_values(reader: &Reader<'_>) -> Result<Vec<(ValueMatch, bool)>, Invalid> {
    const PATTERN: &str = "canary-by-header-pattern";
    let exact = |value: &str| ValueMatch::Exact(value.to_owned());

    if let Some(value) = reader.string("canary-by-header-value") {
        return Ok(vec![(exact(value), true)]);
    }
    let Some(pattern) = reader.string(PATTERN) else {
        return Ok(vec![(exact("always"), true), (exact("never"), false)]);
    };

    let unanchored = format!(".*(?:{pattern}).*");
    blame(PATTERN, compile_regex(pattern).and_then(|_| compile_regex(&unanchored)))?;
    Ok(vec![(ValueMatch::Regex(unanchored), true)])
}
