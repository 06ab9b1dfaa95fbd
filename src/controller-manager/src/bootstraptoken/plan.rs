//! Reads the expiration of token Secrets.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;

/// Secret types that can expire: Kubernetes bootstrap tokens and Coracle join tokens.
pub const TYPES: [&str; 2] = ["bootstrap.kubernetes.io/token", bootstrap_token::SECRET_TYPE];

/// Returns the token's expiration, or `None` if it is absent or malformed.
pub fn expiry(secret: &Secret) -> Option<Timestamp> {
    let at = secret.data.as_ref()?.get("expiration")?;
    std::str::from_utf8(&at.0).ok()?.parse().ok()
}

/// Returns whether the token has an expiration that cannot be parsed. Such a token is treated as expired.
pub fn has_malformed_expiry(secret: &Secret) -> bool {
    let value = secret.data.as_ref().and_then(|data| data.get("expiration"));
    value.is_some_and(|value| !value.0.is_empty()) && expiry(secret).is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unparsable_expiration_is_malformed_but_empty_is_not() {
        let secret = |at: &str| -> Secret {
            serde_json::from_value(json!({"metadata": {}, "data": {"expiration": at}})).expect("a secret")
        };
        let valid = secret("MjAyNi0wMS0wMVQwMDowMDowMFo=");
        assert_eq!(expiry(&valid).map(|at| at.to_string()).as_deref(), Some("2026-01-01T00:00:00Z"));
        assert!(
            !has_malformed_expiry(&valid)
                && !has_malformed_expiry(&secret(""))
                && has_malformed_expiry(&secret("eA=="))
        );
    }
}
