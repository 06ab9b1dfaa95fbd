//! Join tokens, with which servers and agents join a cluster, and sites a hub: `coracle1.ID.SECRET.CAHASH`.
//!
//! `CAHASH` is the hex SHA-256 of the cluster CA certificate (DER). The joining host pins it, so it authenticates the
//! server on first contact and never sends its secret to anyone else. The cluster stores a [`TokenRecord`] in a Secret
//! in `kube-system`. The record holds only a salted hash of `SECRET`, so the token cannot be recovered from it.

#![forbid(unsafe_code)]

use std::{collections::BTreeMap, fmt, str::FromStr};

use component_base::Entropy;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// The namespace of token Secrets.
pub const NAMESPACE: &str = "kube-system";
/// The `type` of token Secrets.
pub const SECRET_TYPE: &str = "coracle.dev/token";
/// The name prefix of token Secrets, followed by the token ID.
pub const SECRET_PREFIX: &str = "coracle-token-";

const VERSION: &str = "coracle1";
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 32;
const SECRET_LENGTH_MAX: usize = 256;
const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// A string is not a well-formed join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid join token: {0}; expected coracle1.ID.SECRET.CAHASH, as printed by `coracle token create`")]
pub struct ParseTokenError(&'static str);

/// A parsed join token. `Display` prints the secret; `Debug` does not.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    id: String,
    secret: String,
    ca_hash: [u8; 32],
}

impl JoinToken {
    /// Generates a token for the cluster with this CA certificate (DER).
    pub fn generate(entropy: &dyn Entropy, ca_der: &[u8]) -> Self {
        Self {
            id: random_string(entropy, ID_LENGTH),
            secret: random_string(entropy, SECRET_LENGTH),
            ca_hash: Sha256::digest(ca_der).into(),
        }
    }

    /// Whether `text` starts like a join token. It may still fail to parse.
    pub fn has_prefix(text: &str) -> bool {
        text.strip_prefix(VERSION).is_some_and(|rest| rest.starts_with('.'))
    }

    /// The public identifier of the token.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The SHA-256 of the cluster CA certificate.
    pub fn ca_hash(&self) -> [u8; 32] {
        self.ca_hash
    }

    /// Whether the token was issued for the cluster with this CA certificate (DER).
    pub fn matches_ca(&self, ca_der: &[u8]) -> bool {
        self.ca_hash == <[u8; 32]>::from(Sha256::digest(ca_der))
    }

    fn salted_hash(&self, salt: &str) -> String {
        let mut hash = Sha256::new();
        hash.update(salt);
        hash.update(&self.secret);
        hex::encode(hash.finalize())
    }
}

impl FromStr for JoinToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let [version, id, secret, hex_hash] = parts[..] else {
            return Err(ParseTokenError("must have four parts"));
        };
        let in_alphabet = |text: &str| text.bytes().all(|byte| ALPHABET.contains(&byte));
        if version != VERSION {
            return Err(ParseTokenError("must start with coracle1"));
        }
        if id.len() != ID_LENGTH || !in_alphabet(id) {
            return Err(ParseTokenError("ID must be 6 characters from a-z and 0-9"));
        }
        if !(SECRET_LENGTH..=SECRET_LENGTH_MAX).contains(&secret.len()) || !in_alphabet(secret) {
            return Err(ParseTokenError("secret must be 32 to 256 characters from a-z and 0-9"));
        }

        let mut hash = [0; 32];
        if !in_alphabet(hex_hash) || hex::decode_to_slice(hex_hash, &mut hash).is_err() {
            return Err(ParseTokenError("CA hash must be a SHA-256 in lowercase hex"));
        }
        Ok(Self { id: id.to_owned(), secret: secret.to_owned(), ca_hash: hash })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION}.{}.{}.{}", self.id, self.secret, hex::encode(self.ca_hash))
    }
}

// Keeps the secret out of logs.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({})", self.id)
    }
}

/// The role that a token grants to the joining host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinRole {
    /// A control-plane server, which becomes a Raft member.
    Server,
    /// A worker node.
    Agent,
    /// A cluster that follows the channels of this one.
    Site,
}

impl JoinRole {
    /// The value stored under the Secret's `role` key.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Site => "site",
        }
    }
}

impl FromStr for JoinRole {
    type Err = RecordError;

    fn from_str(text: &str) -> Result<Self, RecordError> {
        match text {
            "server" => Ok(Self::Server),
            "agent" => Ok(Self::Agent),
            "site" => Ok(Self::Site),
            _ => Err(RecordError("role")),
        }
    }
}

/// A token Secret has a missing or malformed key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("token Secret has a missing or invalid {0:?} key")]
pub struct RecordError(&'static str);

/// The reason a token failed verification against its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The ID matches but the secret does not.
    #[error("incorrect token secret")]
    WrongSecret,
    /// The token expired at this time.
    #[error("token expired at {0}")]
    Expired(Timestamp),
}

/// The server-side record of a token, stored in a Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRecord {
    /// The role that the token grants.
    pub role: JoinRole,
    /// The expiry time, or `None` if the token never expires.
    pub expiration: Option<Timestamp>,
    /// Free-form text from the token's creator.
    pub description: String,
    /// The server name that a single-use token is restricted to. `None` means any number of hosts may use it.
    pub member: Option<String>,
    /// The address of the server that used the single-use token.
    pub used_by: Option<String>,
    salt: String,
    hash: String,
}

impl TokenRecord {
    /// Creates the record for `token`, with a fresh salt.
    pub fn new(
        token: &JoinToken,
        role: JoinRole,
        expiration: Option<Timestamp>,
        description: String,
        entropy: &dyn Entropy,
    ) -> Self {
        let salt = random_string(entropy, SECRET_LENGTH);
        Self { role, expiration, description, member: None, used_by: None, hash: token.salted_hash(&salt), salt }
    }

    /// Encodes the record as the data of its Secret.
    pub fn data(&self) -> BTreeMap<String, String> {
        let mut data = vec![("role", self.role.as_str().to_owned())];
        data.extend([("salt", self.salt.clone()), ("token-hash", self.hash.clone())]);
        data.extend(self.expiration.map(|at| ("expiration", at.to_string())));
        data.extend(Some(("description", self.description.clone())).filter(|(_, text)| !text.is_empty()));
        data.extend(self.member.clone().map(|name| ("member", name)));
        data.extend(self.used_by.clone().map(|address| ("used-by", address)));
        data.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Decodes a record from a Secret. `field` looks up a key in the Secret's data.
    ///
    /// # Errors
    /// Fails if a required key is missing or a value is malformed.
    pub fn from_fields(field: impl Fn(&str) -> Option<String>) -> Result<Self, RecordError> {
        let required = |name: &'static str| field(name).ok_or(RecordError(name));
        let expiration = field("expiration").map(|at| at.parse().map_err(|_| RecordError("expiration")));
        Ok(Self {
            role: required("role")?.parse()?,
            expiration: expiration.transpose()?,
            description: field("description").unwrap_or_default(),
            member: field("member"),
            used_by: field("used-by"),
            salt: required("salt")?,
            hash: required("token-hash")?,
        })
    }

    /// Checks that `token` matches this record and has not expired at `now`.
    ///
    /// # Errors
    /// Fails if the secret is wrong or the token has expired.
    pub fn verify(&self, token: &JoinToken, now: Timestamp) -> Result<(), VerifyError> {
        // Check the secret first, so that only its holder learns about the expiry.
        if self.hash.as_bytes().ct_ne(token.salted_hash(&self.salt).as_bytes()).into() {
            return Err(VerifyError::WrongSecret);
        }
        match self.expiration.filter(|at| now >= *at) {
            Some(at) => Err(VerifyError::Expired(at)),
            None => Ok(()),
        }
    }
}

/// Generates `length` uniformly distributed characters of `ALPHABET`.
fn random_string(entropy: &dyn Entropy, length: usize) -> String {
    let mut output = String::with_capacity(length);
    let mut bytes = [0; 64];
    while output.len() < length {
        entropy.fill(&mut bytes);
        // Rejection sampling: 252 is the largest multiple of 36 in a byte, and higher values would bias the result.
        let unbiased =
            bytes.iter().filter(|byte| **byte < 252).map(|byte| char::from(ALPHABET[usize::from(*byte) % 36]));
        output.extend(unbiased.take(length - output.len()));
    }
    output
}

#[cfg(test)]
mod tests {
    use component_base::entropy::SeededEntropy;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("valid timestamp")
    }

    #[test]
    fn token_round_trips_and_matches_its_ca() {
        let token = JoinToken::generate(&SeededEntropy::new(1), b"cluster-ca");
        let text = token.to_string();
        assert_eq!(text.parse::<JoinToken>().as_ref(), Ok(&token));
        assert_eq!(format!("\n{text}\n").parse::<JoinToken>(), Ok(token.clone()), "surrounding whitespace is ignored");
        assert!(token.matches_ca(b"cluster-ca") && !token.matches_ca(b"another"));
        assert!(!format!("{token:?}").contains(&token.secret), "Debug omits the secret");
    }

    #[test]
    fn parse_error_names_the_invalid_part() {
        let secret = "s".repeat(32);
        let hash = "0".repeat(64);
        for (text, expected) in [
            (String::new(), "four parts"),
            (format!("coracle2.abcdef.{secret}.{hash}"), "coracle1"),
            (format!("coracle1.abcde.{secret}.{hash}"), "ID"),
            (format!("coracle1.abcde_.{secret}.{hash}"), "ID"),
            (format!("coracle1.abcdef.short.{hash}"), "secret"),
            (format!("coracle1.abcdef.{}.{hash}", "S".repeat(32)), "secret"),
            (format!("coracle1.abcdef.{secret}.{}", &hash[1..]), "SHA-256"),
            (format!("coracle1.abcdef.{secret}.{}", "F".repeat(64)), "SHA-256"),
        ] {
            let error = text.parse::<JoinToken>().expect_err("invalid token").to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn record_verifies_token_until_expiry_without_storing_secret() {
        let entropy = SeededEntropy::new(2);
        let token = JoinToken::generate(&entropy, b"a");
        let other = JoinToken::generate(&entropy, b"a");
        let mut record = TokenRecord::new(&token, JoinRole::Agent, Some(at(100)), "rack 7".into(), &entropy);
        record.member = Some("s2".to_owned());
        record.used_by = Some("10.0.0.2:6443".to_owned());
        let data = record.data();
        assert!(data.values().all(|value| !value.contains(&token.secret)));

        let read = TokenRecord::from_fields(|field| data.get(field).cloned()).expect("record round-trips");
        assert_eq!(read, record);
        assert_eq!(read.verify(&token, at(99)), Ok(()));
        assert_eq!(read.verify(&token, at(100)), Err(VerifyError::Expired(at(100))));
        assert_eq!(read.verify(&other, at(99)), Err(VerifyError::WrongSecret));

        let non_expiring = TokenRecord::new(&token, JoinRole::Server, None, String::new(), &entropy);
        assert_eq!(non_expiring.verify(&token, Timestamp::MAX), Ok(()));
        for field in ["role", "salt", "token-hash"] {
            let incomplete = TokenRecord::from_fields(|key| data.get(key).filter(|_| key != field).cloned());
            assert_eq!(incomplete, Err(RecordError(field)));
        }
    }
}
