//! Validates the values that both a project file and the command line can give. Each error says what is expected.

use std::net::IpAddr;

use apimachinery::{names, quantity::Quantity};

/// Validates an app's name as an RFC 1035 label, which every kind of object accepts.
///
/// # Errors
/// Returns Kubernetes' validation messages.
pub fn app_name(text: &str) -> Result<String, String> {
    validated(text, &names::is_dns1035_label(text))
}

/// Validates the host of an Ingress rule.
///
/// # Errors
/// Fails if it is not a DNS name.
pub fn ingress_host(text: &str) -> Result<String, String> {
    if text.parse::<IpAddr>().is_ok() {
        return Err("expected a DNS name such as app.example.com, not an IP".to_owned());
    }
    object_name(text)
}

/// Validates the name of a secret, which becomes that of an environment variable and of a file.
pub fn secret_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    if text.is_empty() || text.starts_with('.') || !text.bytes().all(is_allowed) {
        return Err(
            "the name may contain only letters, digits, '_', '-' and '.', and must not start with '.'".to_owned()
        );
    }
    Ok(text.to_owned())
}

/// Validates the path and query of a URL.
pub fn health_path(text: &str) -> Result<String, String> {
    let is_path = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_path && text != rollout::health::NONE {
        return Err("expected a percent-encoded path that starts with /, such as /healthz".to_owned());
    }
    Ok(text.to_owned())
}

/// Validates a quantity of memory or storage. One below a megabyte has lost its unit, or has `m` for `M`.
pub fn size(text: &str) -> Result<String, String> {
    match text.parse::<Quantity>() {
        Ok(bytes) if bytes.as_f64() >= 1e6 => Ok(text.to_owned()),
        _ => Err("expected a quantity of at least 1M, such as 128Mi or 1Gi".to_owned()),
    }
}

/// Validates a quantity of CPU.
pub fn cpu(text: &str) -> Result<String, String> {
    match text.parse::<Quantity>() {
        Ok(cores) if cores.sign() > 0 => Ok(text.to_owned()),
        _ => Err("expected a positive number of cores, such as 2 or 500m".to_owned()),
    }
}

/// Validates a pattern of URL paths.
pub fn route_pattern(text: &str) -> Result<String, String> {
    let patterns = images::assets::RoutePatterns::try_from(vec![text.to_owned()]);
    patterns.map(|_| text.to_owned()).map_err(|error| error.to_string())
}

pub(crate) fn object_name(text: &str) -> Result<String, String> {
    validated(text, &names::is_dns1123_subdomain(text))
}

pub(crate) fn namespace(text: &str) -> Result<String, String> {
    validated(text, &names::is_dns1123_label(text))
}

pub(crate) fn validated(text: &str, errors: &[String]) -> Result<String, String> {
    if errors.is_empty() { Ok(text.to_owned()) } else { Err(errors.join("; ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_name_is_a_visible_file_name() {
        for name in ["A_b-1", "tls.crt"] {
            assert_eq!(secret_name(name).as_deref(), Ok(name));
        }
        for name in ["", "a b", "a/b", "..data"] {
            assert!(secret_name(name).unwrap_err().contains("must not start with"), "{name}");
        }
    }
}
