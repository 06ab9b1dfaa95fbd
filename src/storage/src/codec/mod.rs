//! Binary encoding of commands and outcomes, used in the Raft log and between peers.
//!
//! A version byte is followed by fixed-width big-endian integers and length-prefixed byte strings. A text format would
//! inflate the opaque values. The format must stay readable for as long as a log entry can remain on disk.

mod command;
mod outcome;
mod wire;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

pub(crate) use self::wire::{Reader, Writer};
use crate::{Command, Outcome};

/// An error decoding a binary record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The input is truncated.
    #[error("truncated input: {have} bytes left, {need} more expected")]
    Truncated {
        /// The number of bytes available.
        have: usize,
        /// The number of bytes missing.
        need: usize,
    },
    /// The input has this many trailing bytes.
    #[error("{0} trailing bytes")]
    TrailingBytes(usize),
    /// A tag is unknown, possibly because a newer version wrote it.
    #[error("unknown {what} {found}")]
    Unknown {
        /// The field being decoded.
        what: &'static str,
        /// The unknown tag.
        found: u8,
    },
}

/// The version byte that all encodings begin with.
const VERSION: u8 = 1;

fn begin() -> Writer {
    begin_in(Vec::new())
}

fn begin_in(bytes: Vec<u8>) -> Writer {
    let mut writer = Writer::from(bytes);
    writer.u8(VERSION);
    writer
}

fn open(bytes: &[u8]) -> Result<Reader, CodecError> {
    let mut reader = Reader::copied(bytes);
    match reader.u8()? {
        VERSION => Ok(reader),
        found => Err(CodecError::Unknown { what: "encoding version", found }),
    }
}

macro_rules! impl_serde_via_codec {
    ($type:ty) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(&self.encode())
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::decode(&deserializer.deserialize_byte_buf(OwnedBytes)?).map_err(de::Error::custom)
            }
        }
    };
}

impl_serde_via_codec!(Command);
impl_serde_via_codec!(Outcome);

/// Accepts bytes in any representation that a serde format uses for them.
struct OwnedBytes;

impl<'de> de::Visitor<'de> for OwnedBytes {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("bytes")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
        Ok(bytes.to_vec())
    }

    fn visit_byte_buf<E: de::Error>(self, bytes: Vec<u8>) -> Result<Self::Value, E> {
        Ok(bytes)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = sequence.next_element()? {
            bytes.push(byte);
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        Alarm, AlarmKind, Compare, CompareOp, KeyRange, KeyValue, Lease, Op, OpResponse, RangeRequest, RangeResponse,
        Rejection, Txn, TxnResponse,
    };

    fn example() -> Command {
        Command::Txn(Txn {
            compare: vec![
                Compare::ModRevision { key: "a".into(), op: CompareOp::Equal, value: 7 },
                Compare::CreateRevision { key: "b".into(), op: CompareOp::NotEqual, value: 8 },
                Compare::Version { key: "c".into(), op: CompareOp::Greater, value: 9 },
                Compare::Value { key: "d".into(), op: CompareOp::Less, value: "x".into() },
                Compare::Lease { key: "e".into(), op: CompareOp::Equal, value: -1 },
                Compare::Range {
                    end: "g".into(),
                    each: Box::new(Compare::Version { key: "f".into(), op: CompareOp::Equal, value: 0 }),
                },
            ],
            success: vec![
                Op::Put { key: "k".into(), value: "v".into(), lease: -4 },
                Op::DeleteRange { range: KeyRange::prefix("p") },
                Op::Update { key: "u".into(), value: Some("v".into()), lease: None },
                Op::Update { key: "w".into(), value: None, lease: Some(7) },
                Op::Txn(Txn { success: vec![Op::Txn(Txn::default())], ..Txn::default() }),
            ],
            failure: vec![Op::Range(RangeRequest {
                range: KeyRange::key("q"),
                revision: Some(3),
                limit: 5,
                keys_only: true,
                count_only: false,
            })],
        })
    }

    #[test]
    fn commands_and_outcomes_round_trip() {
        let commands = [
            example(),
            Command::Compact { revision: 9 },
            Command::LeaseGrant { id: 0, ttl_seconds: 5 },
            Command::LeaseGrant { id: 77, ttl_seconds: 5 },
            Command::LeaseRevoke { id: 1 },
            Command::SkipRevisions { count: 10 },
            Command::Alarm { alarm: Alarm { member: 3, kind: AlarmKind::NoSpace }, raised: true },
            Command::Alarm { alarm: Alarm::CLUSTER_CORRUPT, raised: false },
        ];

        for command in commands {
            assert_eq!(Command::decode(&command.encode()), Ok(command.clone()));
            let json = serde_json::to_string(&command).unwrap();
            assert_eq!(serde_json::from_str::<Command>(&json).unwrap(), command);
        }

        let kv =
            KeyValue { key: "k".into(), value: "v".into(), create_revision: 1, mod_revision: 2, version: 3, lease: 4 };
        let range = RangeResponse { revision: 5, kvs: vec![kv.clone()], more: true, count: 6 };
        let responses = vec![
            OpResponse::Put { prev_kv: Some(kv.clone()) },
            OpResponse::Put { prev_kv: None },
            OpResponse::DeleteRange { prev_kvs: vec![kv] },
            OpResponse::Range(range),
            OpResponse::Txn(TxnResponse { succeeded: false, revision: 7, responses: vec![] }),
        ];

        let outcomes = [
            Outcome::Done { revision: 1 },
            Outcome::Granted(Lease { id: 3, ttl_seconds: 5 }),
            Outcome::Txn(TxnResponse { succeeded: true, revision: 2, responses }),
            Outcome::Rejected(Rejection::Compacted { requested: 1, compacted: 2 }),
            Outcome::Rejected(Rejection::FutureRevision { requested: 2, current: 1 }),
            Outcome::Rejected(Rejection::TooLarge { size: 2, limit: 1 }),
            Outcome::Rejected(Rejection::Invalid("no".to_owned())),
            Outcome::Rejected(Rejection::LeaseNotFound(1)),
            Outcome::Rejected(Rejection::LeaseExists(2)),
            Outcome::Rejected(Rejection::KeyNotFound("k".to_owned())),
            Outcome::Rejected(Rejection::DuplicateKey("k".to_owned())),
            Outcome::Rejected(Rejection::NoSpace),
            Outcome::Rejected(Rejection::ClusterCorrupt),
        ];
        for outcome in outcomes {
            assert_eq!(Outcome::decode(&outcome.encode()), Ok(outcome));
        }
    }

    #[test]
    fn truncated_or_padded_command_fails_to_decode() {
        let bytes = example().encode();
        for end in 0..bytes.len() {
            assert!(Command::decode(&bytes[..end]).is_err(), "cut at {end}");
        }
        assert_eq!(Command::decode(&[&bytes[..], &[0]].concat()), Err(CodecError::TrailingBytes(1)));
    }

    #[test]
    fn lease_grant_without_id_still_decodes() {
        let written = [&[VERSION, 3][..], &5_u64.to_be_bytes()].concat();
        assert_eq!(Command::decode(&written), Ok(Command::LeaseGrant { id: 0, ttl_seconds: 5 }));
    }

    #[test]
    fn skip_revisions_has_a_stable_encoding() {
        assert_eq!(Command::decode(&[VERSION, 7, 0, 0, 1, 2]), Ok(Command::SkipRevisions { count: 258 }));
    }

    #[test]
    fn deeply_nested_transactions_do_not_overflow_the_stack() {
        let none = 0_u64.to_be_bytes();
        let mut bytes = vec![VERSION, 1];
        for _ in 0..100_000 {
            bytes.extend_from_slice(&none);
            bytes.extend_from_slice(&1_u64.to_be_bytes());
            bytes.push(5);
        }
        bytes.resize(bytes.len() + 100, 0);
        assert!(matches!(Command::decode(&bytes), Err(CodecError::Unknown { .. })));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = Command::decode(&bytes);
            let _ = Command::decode(&[&[VERSION], &bytes[..]].concat());
            let _ = Outcome::decode(&[&[VERSION], &bytes[..]].concat());
        }
    }
}
