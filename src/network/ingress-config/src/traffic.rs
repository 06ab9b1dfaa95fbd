//! Session affinity, mirrors and retries.

use serde::{Deserialize, Serialize};

use crate::{InvalidRoute, Route, ServiceBackend, parse_header_name, parse_header_value};

/// A cookie that keeps a client on one backend and one endpoint. Its value means the same on every node, and reveals no IP.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct CookieAffinity {
    /// The cookie's name.
    pub name: String,
    /// What follows the value in `Set-Cookie`, such as `; Path=/; HttpOnly`. `Secure` is added for HTTPS.
    pub attributes: String,
}

/// A copy of a share of the requests. Its response is discarded, and it never delays the original.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Mirror {
    /// The recipient.
    pub service: ServiceBackend,
    /// With `denominator`, the share.
    pub numerator: u32,
    /// Positive.
    pub denominator: u32,
}

/// Retries in addition to those that the proxy knows to be safe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Retry {
    /// The response statuses that cause a retry. Connection errors and backend timeouts always do.
    pub codes: Vec<u16>,
    /// The number of retries.
    pub attempts: u32,
    /// The minimum delay before each.
    pub backoff_millis: u64,
}

impl Route {
    /// Checks the affinity cookie and the shares of the mirrors.
    pub(crate) fn validate_traffic(&self) -> Result<(), InvalidRoute> {
        let invalid = |field, value: &str| InvalidRoute::Value { field, value: value.to_owned() };
        if let Some(CookieAffinity { name, attributes }) = &self.affinity {
            // Like a header name, a cookie name is a token (RFC 6265, 4.1.1).
            parse_header_name(name).map_err(|_| invalid("cookie name", name))?;
            if parse_header_value(attributes).is_err() || !(attributes.is_empty() || attributes.starts_with(';')) {
                return Err(invalid("cookie attributes", attributes));
            }
        }

        match self.mirrors.iter().find(|mirror| mirror.denominator == 0 || mirror.numerator > mirror.denominator) {
            Some(mirror) => Err(invalid("mirror fraction", &format!("{}/{}", mirror.numerator, mirror.denominator))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_cookies_and_fractions_are_rejected() {
        let service = json!({"namespace": "ns", "name": "web", "port": 80});
        let cases = [
            (json!({"affinity": {"name": "a=b"}}), r#"invalid cookie name "a=b""#),
            (json!({"affinity": {"name": "a", "attributes": "Path=/"}}), r#"invalid cookie attributes "Path=/""#),
            (json!({"affinity": {"name": "a", "attributes": ";\n"}}), r#"invalid cookie attributes ";\n""#),
            (
                json!({"mirrors": [{"service": service, "numerator": 0, "denominator": 0}]}),
                r#"invalid mirror fraction "0/0""#,
            ),
        ];

        for (route, message) in cases {
            let route: Route = serde_json::from_value(route).expect("a route");
            assert_eq!(route.validate().expect_err("invalid").to_string(), message);
        }
    }
}
