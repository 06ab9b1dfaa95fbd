//! clap value parsers whose errors show the expected format.

use std::net::{IpAddr, SocketAddr};

use apimachinery::names;
use jiff::SignedDuration;

/// Parses `IP:PORT`.
///
/// # Errors
/// Fails if the IP or the port is missing or malformed.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| "expected IP:PORT, such as 10.0.0.1:6443 or [::1]:6443; use 0.0.0.0 for all interfaces".to_owned())
}

/// Validates a node or domain name as an RFC 1123 subdomain.
///
/// # Errors
/// Returns Kubernetes' validation messages.
pub fn name(text: &str) -> Result<String, String> {
    validated(text, &names::is_dns1123_subdomain(text))
}

/// Like [`name`], and rejects an IP.
///
/// # Errors
/// Fails if it is not a DNS name.
pub fn domain(text: &str) -> Result<String, String> {
    if text.parse::<IpAddr>().is_ok() {
        return Err("expected a DNS name such as example.com, not an IP".to_owned());
    }
    name(text)
}

/// Validates a namespace as an RFC 1123 label.
///
/// # Errors
/// Returns Kubernetes' validation messages.
pub fn namespace(text: &str) -> Result<String, String> {
    validated(text, &names::is_dns1123_label(text))
}

fn validated(text: &str, errors: &[String]) -> Result<String, String> {
    if errors.is_empty() { Ok(text.to_owned()) } else { Err(errors.join("; ")) }
}

/// Parses `NAME=VALUE`.
///
/// # Errors
/// Fails if the `=` or the name is missing.
pub fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Validates a host name, which may start with `*.`, or an IP.
///
/// # Errors
/// Fails on anything else, such as a URL or `HOST:PORT`.
pub fn host(text: &str) -> Result<String, String> {
    let normalized = text.strip_prefix("*.").unwrap_or(text).to_ascii_lowercase();
    if text.parse::<IpAddr>().is_ok() || names::is_dns1123_subdomain(&normalized).is_empty() {
        return Ok(text.to_owned());
    }
    Err("expected a host name or IP, without https:// and without a port".to_owned())
}

/// Validates a registry as `HOST` or `HOST:PORT`, as in an image reference.
///
/// # Errors
/// Fails on anything else, such as a URL.
pub fn registry(text: &str) -> Result<String, String> {
    let port = |port: &str| port.parse::<u16>().is_ok();
    let name = text.rsplit_once(':').filter(|(_, after)| port(after)).map_or(text, |(name, _)| name);
    match host(name.trim_start_matches('[').trim_end_matches(']')) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("expected HOST or HOST:PORT, such as registry.example.com:5000, without http://".to_owned()),
    }
}

/// Parses an inclusive range of ports, as `FIRST-LAST`.
///
/// # Errors
/// Fails if it is empty or includes port 0.
pub fn port_range(text: &str) -> Result<(u16, u16), String> {
    let port = |text: &str| text.trim().parse::<u16>().ok();
    let range = text.split_once('-').and_then(|(first, last)| port(first).zip(port(last)));
    let range = range.filter(|(first, last)| (1..=*last).contains(first));
    range.ok_or_else(|| "expected FIRST-LAST between 1 and 65535, such as 30000-32767".to_owned())
}

/// Validates the URL of an OpenID Connect issuer.
///
/// # Errors
/// Fails unless it uses HTTPS and has no query or fragment.
pub fn issuer(text: &str) -> Result<String, String> {
    let has_host = text.parse::<http::Uri>().is_ok_and(|uri| uri.host().is_some_and(|host| !host.is_empty()));
    if has_host && text.starts_with("https://") && !text.contains(['?', '#']) {
        return Ok(text.to_owned());
    }
    Err("expected an https:// URL without a query or fragment".to_owned())
}

/// Parses a TTL: a positive integer followed by `s`, `m`, `h` or `d`, or `0` for no expiry.
///
/// # Errors
/// Fails on any other format, and on overflow.
pub fn parse_ttl(text: &str) -> Result<SignedDuration, String> {
    let error = || format!("invalid duration {text:?}: expected a value like 30m, 24h or 7d, or 0 for no expiry");
    if text == "0" {
        return Ok(SignedDuration::ZERO);
    }

    let unit = text.chars().next_back().ok_or_else(error)?;
    let number: i64 =
        text[..text.len() - unit.len_utf8()].parse().ok().filter(|number| *number > 0).ok_or_else(error)?;
    let seconds = match unit {
        's' => 1,
        'm' => 60,
        'h' => 3600,
        'd' => 86_400,
        _ => return Err(error()),
    };
    number.checked_mul(seconds).map(SignedDuration::from_secs).ok_or_else(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_values_pass_and_errors_show_expected_format() {
        type Parser = fn(&str) -> Result<String, String>;
        let cases: [(Parser, &[&str], &[&str], &str); 4] = [
            (
                |text| address(text).map(|it| it.to_string()),
                &["10.0.0.1:1", "[::1]:2"],
                &["6443", "localhost:1", "::1"],
                ":6443",
            ),
            (name, &["a", "a.b-1"], &["", "A", "a_b", "-a"], "a lowercase RFC 1123 subdomain"),
            (host, &["a.B", "10.0.0.1", "::1", "*.a.b"], &["", "https://a", "a:1", "a b"], "without a port"),
            (
                registry,
                &["localhost", "a.b:5000", "10.0.0.1:5000", "[::1]:5000"],
                &["http://a", "a/b", "a:x"],
                "without http://",
            ),
        ];

        for (parse, valid, invalid, expected) in cases {
            for text in valid {
                assert_eq!(parse(text).as_deref(), Ok(*text));
            }
            for text in invalid {
                let error = parse(text).expect_err(text);
                assert!(error.contains(expected), "{text}: {error}");
            }
        }
    }

    #[test]
    fn port_range_is_inclusive_and_not_empty() {
        assert_eq!(["1-65535", "80-80"].map(port_range), [Ok((1, 65535)), Ok((80, 80))]);
        for text in ["", "80", "0-80", "81-80", "1-65536", "-1-2"] {
            assert!(port_range(text).is_err(), "{text}");
        }
    }

    #[test]
    fn issuer_is_an_https_url() {
        assert_eq!(issuer("https://a.test/site").as_deref(), Ok("https://a.test/site"));
        for text in ["", "a.test", "http://a.test", "https://", "https://a.test?b", "https://a.test#b"] {
            assert!(issuer(text).is_err(), "{text}");
        }
    }
}
