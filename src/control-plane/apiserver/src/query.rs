//! Query string parsing with Kubernetes semantics.

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use url::form_urlencoded;

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Decoded query parameters, in request order.
#[derive(Debug, Clone, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the query of `uri`.
    pub fn from_uri(uri: &Uri) -> Self {
        Self::parse(uri.query().unwrap_or_default())
    }

    /// Parses a query string. Invalid percent escapes are preserved.
    pub fn parse(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// Returns the first value of `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the first value of `name`, unless it is empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns all values of `name`.
    pub fn all(&self, name: &str) -> Vec<&str> {
        self.0.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str()).collect()
    }

    /// Returns true if `name` is present and neither `false` nor `0`.
    pub fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !matches!(value.to_ascii_lowercase().as_str(), "false" | "0"))
    }

    /// Parses `name` as an integer; `None` if it is absent or empty.
    ///
    /// # Errors
    /// Returns the message of Go's `strconv.ParseInt`.
    pub fn integer(&self, name: &str) -> Result<Option<i64>, String> {
        let Some(value) = self.text(name) else { return Ok(None) };
        match value.parse::<i64>() {
            Ok(number) => Ok(Some(number)),
            Err(error)
                if matches!(
                    error.kind(),
                    std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow
                ) =>
            {
                Err(format!("strconv.ParseInt: parsing {value:?}: value out of range"))
            }
            Err(_) => Err(format!("strconv.ParseInt: parsing {value:?}: invalid syntax")),
        }
    }
}

/// Percent-decodes a path segment, in which `+` is literal.
pub fn decode_path(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Percent-encodes a query value.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_and_looks_up_values() {
        let query = Query::parse("labelSelector=a%3Db,c+in+(d)&limit=5&watch&x=1&x=2&bad=%zz");
        assert_eq!(query.get("labelSelector"), Some("a=b,c in (d)"));
        assert_eq!(query.integer("limit"), Ok(Some(5)));
        assert!(query.flag("watch"));
        assert_eq!(query.all("x"), ["1", "2"]);
        assert_eq!(query.get("bad"), Some("%zz"));
        assert_eq!(decode_path("a+b%2Fc"), "a+b/c");
        assert_eq!(encode("a b/ü"), "a%20b%2F%C3%BC");
    }

    #[test]
    fn escape_with_a_sign_is_not_decoded() {
        assert_eq!(decode_path("%+5"), "%+5");
        assert_eq!(Query::parse("a=%+5").get("a"), Some("% 5"));
    }

    #[test]
    fn invalid_integer_gets_go_error_message() {
        let query = Query::parse("limit=abc");
        assert_eq!(query.integer("limit"), Err("strconv.ParseInt: parsing \"abc\": invalid syntax".into()));
    }
}
