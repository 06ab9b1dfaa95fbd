//! A digest of the keyspace, equal on all members that have applied the same commands.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{Keyspace, checksums::Checksums};
use crate::{Alarms, alarm};

/// The state of a keyspace at one log index. If two members have different digests at the same index, they have
/// diverged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest {
    /// The current revision.
    pub revision: u64,
    /// The compacted revision.
    pub compacted: u64,
    /// A hash of the latest version of every key, and of all leases and alarms.
    #[serde(serialize_with = "serialize_hex", deserialize_with = "deserialize_hex")]
    pub hash: u128,
}

impl Digest {
    pub(super) fn new(revision: u64, compacted: u64, checksums: &Checksums, alarms: &Alarms) -> Self {
        let parts = [&checksums.present.to_be_bytes()[..], &checksums.leases.to_be_bytes(), &alarm::encode(alarms)];
        Self { revision, compacted, hash: super::checksums::hash(b'D', &parts) }
    }
}

impl Keyspace {
    /// Returns the current digest.
    pub fn digest(&self) -> Digest {
        let session = self.session();
        session.digest()
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:032x} at revision {}, compacted at {}", self.hash, self.revision, self.compacted)
    }
}

fn serialize_hex<S: Serializer>(hash: &u128, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format!("{hash:032x}"))
}

fn deserialize_hex<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
    let text = String::deserialize(deserializer)?;
    u128::from_str_radix(&text, 16).map_err(de::Error::custom)
}
