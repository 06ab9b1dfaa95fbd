//! The OpenAPI `format` values that CRD schemas can use for strings and numbers.

use std::{net::IpAddr, sync::LazyLock};

use regex::Regex;

/// The known string formats. Dashes are removed before comparison, so `date-time` is `datetime`.
const STRING_FORMATS: &[&str] = &[
    "bsonobjectid",
    "byte",
    "cidr",
    "creditcard",
    "date",
    "datetime",
    "duration",
    "email",
    "hexcolor",
    "hostname",
    "ipv4",
    "ipv6",
    "isbn",
    "isbn10",
    "isbn13",
    "k8slongname",
    "k8sshortname",
    "mac",
    "password",
    "rgbcolor",
    "ssn",
    "uri",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
];

/// The formats that are checked with a regular expression.
static PATTERNS: LazyLock<Vec<(&str, Regex)>> = LazyLock::new(|| {
    let hex = |digits: usize| format!("[0-9a-fA-F]{{{digits}}}");
    let uuid = |version: &str, variant: &str| format!("^{}-?{}-?{version}-?{variant}-?{}$", hex(8), hex(4), hex(12));
    let (any, three) = (hex(4), hex(3));
    let variant = format!("[89abAB]{three}");
    let name = "[a-z0-9](?:[-a-z0-9]*[a-z0-9])?";
    let octets = |separator: &str, bytes: usize| format!("{}(?:{separator}{}){{{}}}", hex(2), hex(2), bytes - 1);
    let words = |words: usize| format!(r"{any}(?:\.{any}){{{}}}", words - 1);
    let macs: Vec<String> =
        [6, 8, 20].iter().flat_map(|bytes| [octets(":", *bytes), octets("-", *bytes), words(bytes / 2)]).collect();
    [
        ("bsonobjectid", format!("^{}$", hex(24))),
        ("byte", "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{4})$".into()),
        ("email", r"^(?:[^<>@]*<[^\s<>@]+@[^\s<>@]+>|[^\s<>@]+@[^\s<>@]+)$".into()),
        ("hexcolor", format!("^#?(?:{three}|{})$", hex(6))),
        ("k8slongname", format!(r"^{name}(?:\.{name})*$")),
        ("k8sshortname", format!("^{name}$")),
        ("mac", format!("^(?:{})$", macs.join("|"))),
        ("ssn", r"^\d{3}[- ]?\d{2}[- ]?\d{4}$".into()),
        ("time", r"^([01]\d|2[0-3]):[0-5]\d:[0-5]\d(.\d+)?(z|[+-]\d{2}:\d{2})$".into()),
        ("uri", r"^(?:/|[a-zA-Z][a-zA-Z0-9+.-]*:)[^\x00-\x1f\x7f]*$".into()),
        ("uuid", uuid(&any, &any)),
        ("uuid3", uuid(&format!("3{three}"), &any)),
        ("uuid4", uuid(&format!("4{three}"), &variant)),
        ("uuid5", uuid(&format!("5{three}"), &variant)),
    ]
    .into_iter()
    .map(|(name, pattern)| (name, Regex::new(&pattern).expect("built-in pattern is valid")))
    .collect()
});

static DURATION_TERM: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\d+\s*([A-Za-zµ]+)").expect("built-in pattern is valid"));

/// Returns whether `format` is validated for the OpenAPI type `kind`. Other formats are accepted and ignored.
pub fn is_known_format(kind: &str, format: &str) -> bool {
    match kind {
        "" | "string" => STRING_FORMATS.contains(&format.replace('-', "").as_str()),
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        _ => false,
    }
}

/// Returns whether `text` is valid for `format`. Credit card numbers and ISBNs are not checked.
pub(super) fn has_format(text: &str, format: &str) -> bool {
    let format = format.replace('-', "");
    let address = || text.parse::<IpAddr>().is_ok();
    match format.as_str() {
        "datetime" => {
            let lower = text.to_lowercase();
            lower.split_once('t').is_some_and(|(date, time)| is_date(date) && matches("time", time))
        }
        "date" => is_date(text),
        "duration" => crate::duration::parse_go(text).is_some() || is_long_duration(text),
        "ipv4" => address() && text.contains('.'),
        "ipv6" => address() && text.contains(':'),
        "cidr" => crate::cidr::parse(text).is_some(),
        "hostname" => is_hostname(text),
        "k8sshortname" => text.len() <= 63 && matches(&format, text),
        "k8slongname" => text.len() <= 253 && matches(&format, text),
        other => matches(other, text),
    }
}

/// Returns whether `text` matches the pattern of `format`. A format without a pattern matches everything.
fn matches(format: &str, text: &str) -> bool {
    PATTERNS.iter().find(|(name, _)| *name == format).is_none_or(|(_, pattern)| pattern.is_match(text))
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok()
}

/// Labels may contain inner dashes, and the last label must be alphabetic. A name without dots may have a dash only as
/// its second character.
fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.len() < 64 && label.chars().all(char::is_alphanumeric);
    let Some((labels, last)) = text.rsplit_once('.') else {
        let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
        let rest = rest.strip_prefix('-').unwrap_or(rest);
        return is_label(first) && (rest.is_empty() || is_label(rest));
    };

    let is_inner = |label: &str| is_label(&label.replace('-', "")) && !label.starts_with('-') && !label.ends_with('-');
    text.len() <= 255
        && labels.split('.').all(is_inner)
        && last.len() > 1
        && is_label(last)
        && last.chars().all(char::is_alphabetic)
}

/// Accepts spelled-out durations, such as `2 days` or `1 hour 30 min`.
fn is_long_duration(text: &str) -> bool {
    const UNITS: [&str; 12] = ["ns", "us", "µs", "ms", "s", "m", "h", "hr", "d", "w", "wk", "sec"];
    const PREFIXES: [&str; 8] = ["nano", "micro", "milli", "sec", "min", "hour", "day", "week"];
    DURATION_TERM.captures_iter(text).any(|term| {
        let unit = term[1].to_lowercase();
        UNITS.contains(&unit.as_str()) || PREFIXES.iter().any(|prefix| unit.starts_with(prefix))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_checked_against_their_format() {
        for (format, text, expected) in [
            ("date-time", "2024-05-06T07:08:09Z", true),
            ("date-time", "2024-05-06T07:08:09.25+02:00", true),
            ("date-time", "yesterday", false),
            ("date-time", "2024-05-06T25:08:09Z", false),
            ("date", "2024-02-30", false),
            ("duration", "1h30m", true),
            ("duration", "2 days", true),
            ("duration", "soon", false),
            ("ipv4", "10.0.0.1", true),
            ("ipv4", "fd00::1", false),
            ("cidr", "10.0.0.0/33", false),
            ("uuid", "123e4567-e89b-12d3-a456-426614174000", true),
            ("uuid4", "123e4567-e89b-12d3-a456-426614174000", false),
            ("mac", "00:11:22:33:44:55", true),
            ("mac", "00:11:22:33:44", false),
            ("email", "a@b.example", true),
            ("email", "a", false),
            ("uri", "https://a.example/b", true),
            ("uri", "a.example", false),
            ("hostname", "a.example", true),
            ("hostname", "my-host.a.example", true),
            ("hostname", "a_b", false),
            ("hostname", "my-host", false),
            ("k8s-short-name", "a-b", true),
            ("k8s-short-name", "a.b", false),
            ("byte", "YWI=", true),
            ("byte", "YWI", false),
            ("password", "", true),
        ] {
            assert_eq!(has_format(text, format), expected, "{text:?} as {format}");
        }
    }

    #[test]
    fn known_formats_depend_on_type() {
        assert!(
            is_known_format("string", "date-time")
                && is_known_format("", "ipv4")
                && is_known_format("integer", "int32")
        );
        assert!(
            !is_known_format("string", "int32")
                && !is_known_format("integer", "date")
                && !is_known_format("object", "date")
        );
    }
}
