//! Values with an expiration, in the format that the JavaScript adapter writes and the cluster backend sweeps.
//!
//! Such a value is [`MAGIC`], a line of JSON, and the guest's bytes. Any other value is stored as it is.

use serde::{Deserialize, Serialize};

const MAGIC: &[u8] = b"\0coracle-kv-1\n";

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    /// In seconds since the Unix epoch. The backend finds it only as the first field.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<i64>,
    /// The same time in milliseconds, of which `expiration` is rounded up.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration_ms: Option<i64>,
}

/// A guest's value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub value: Vec<u8>,
    /// In milliseconds since the Unix epoch.
    pub expires_at: Option<i64>,
}

impl Entry {
    pub fn permanent(value: Vec<u8>) -> Self {
        Self { value, expires_at: None }
    }

    pub fn encode(self) -> Vec<u8> {
        if self.expires_at.is_none() && !self.value.starts_with(MAGIC) {
            return self.value;
        }

        let expiration = self.expires_at.map(|time| time.saturating_add(999) / 1000);
        let header = serde_json::to_vec(&Header { expiration, expiration_ms: self.expires_at });
        [MAGIC, &header.expect("numbers are valid JSON"), b"\n", &self.value].concat()
    }

    /// Returns `None` if the entry has expired at `now`.
    pub fn decode(stored: &[u8], now: i64) -> Option<Self> {
        let split = || {
            let rest = stored.strip_prefix(MAGIC)?;
            let (header, value) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
            Some((serde_json::from_slice(header).ok()?, value))
        };

        let (Header { expiration, expiration_ms }, value) = split().unwrap_or((Header::default(), stored));
        let expires_at = expiration_ms.or(expiration.map(|seconds| seconds.saturating_mul(1000)));
        expires_at.is_none_or(|time| now < time).then(|| Self { value: value.to_vec(), expires_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_expires_at_its_millisecond_and_is_swept_after_it() {
        let entry = || Entry { value: b"a\nb".to_vec(), expires_at: Some(1500) };
        let stored = entry().encode();

        assert_eq!(stored, b"\0coracle-kv-1\n{\"expiration\":2,\"expirationMs\":1500}\na\nb");
        assert_eq!(Entry::decode(&stored, 1499), Some(entry()));
        assert_eq!(Entry::decode(&stored, 1500), None);
    }

    #[test]
    fn value_that_looks_like_a_header_round_trips() {
        let entry = || Entry::permanent(b"\0coracle-kv-1\n{\"expiration\":1}\nx".to_vec());

        assert_eq!(Entry::decode(&entry().encode(), 5000), Some(entry()));
    }

    #[test]
    fn entry_of_javascript_is_read() {
        let stored = b"\0coracle-kv-1\n{\"expiration\":7,\"metadata\":{\"a\":1}}\nx";

        assert_eq!(Entry::decode(stored, 0), Some(Entry { value: b"x".to_vec(), expires_at: Some(7000) }));
    }
}
