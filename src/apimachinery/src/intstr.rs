//! `IntOrString`: a field that holds either an integer or a string, such as a port name or a percentage.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An integer or a string (upstream: `intstr.IntOrString`).
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum IntOrString {
    /// An absolute number, such as a port or a replica count.
    Int(i32),
    /// A name, or a percentage such as `25%`.
    String(String),
}

impl IntOrString {
    /// Converts a JSON value. Returns `None` unless it is a string or fits an `i32`.
    pub fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => Some(Self::String(text.clone())),
            Value::Number(number) => number.as_i64().and_then(|number| i32::try_from(number).ok()).map(Self::Int),
            _ => None,
        }
    }

    /// Returns the integer, or the percentage of `total` rounded up or down (upstream:
    /// `GetScaledValueFromIntOrPercent`). Returns `None` for any other string.
    pub fn scaled(&self, total: i64, round_up: bool) -> Option<i64> {
        match self {
            Self::Int(number) => Some(i64::from(*number)),
            Self::String(_) => {
                let product = self.percent()?.saturating_mul(total);
                let up = i64::from(round_up && product % 100 != 0);
                Some(product.div_euclid(100) + up)
            }
        }
    }

    /// Returns `25` for `"25%"`, and `None` if the value is not a percentage.
    pub fn percent(&self) -> Option<i64> {
        match self {
            Self::Int(_) => None,
            Self::String(text) => text.strip_suffix('%')?.parse().ok(),
        }
    }
}

impl fmt::Display for IntOrString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Int(number) => write!(f, "{number}"),
            Self::String(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn percentages_round_up_or_down() {
        let quarter = IntOrString::from_json(&json!("25%")).expect("valid IntOrString");
        assert_eq!(quarter.scaled(10, true), Some(3));
        assert_eq!(quarter.scaled(10, false), Some(2));
        assert_eq!(IntOrString::Int(7).scaled(10, true), Some(7));
        assert_eq!(IntOrString::String("http".into()).scaled(10, true), None);
    }

    #[test]
    fn json_round_trips() {
        for value in [json!(80), json!("http")] {
            let read = IntOrString::from_json(&value).expect("valid IntOrString");
            assert_eq!(serde_json::to_value(read).expect("JSON"), value);
        }
        assert_eq!(IntOrString::from_json(&json!(true)), None);
    }
}
