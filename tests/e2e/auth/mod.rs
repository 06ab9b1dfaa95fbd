//! Authentication, authorization and TLS trust.

mod external;
pub mod https;
mod node_authorizer;
mod registry_tokens;
pub mod trust;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;

/// Decodes the header (0) or the claims (1) of a JWT.
pub fn jwt_part(token: &str, index: usize) -> Value {
    let part = URL_SAFE_NO_PAD.decode(token.trim().split('.').nth(index).expect("three parts")).expect("valid base64");
    serde_json::from_slice(&part).expect("valid JSON")
}
