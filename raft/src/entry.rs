//! Binary encoding of Raft log entries.
//!
//! ```text
//! version 1 │ term u64 │ node u64 │ kind u8 │ payload (blank: empty; command: storage's encoding; membership: JSON)
//! ```
//!
//! The log index is not included: it is the entry's RocksDB key.

use bytes::{Buf, BufMut};
use openraft::{EntryPayload, vote::leader_id_adv::LeaderId};
use storage::{CodecError, Command, Op, Txn};

use crate::types::{Entry, LogId};

const VERSION: u8 = 1;
const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;

const HEADER: usize = 18;
/// Estimated encoding overhead of a small command, beyond its keys and values.
pub(crate) const OVERHEAD_BYTES: usize = 96;

/// An error decoding a log entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryError {
    #[error("entry has {0} bytes, but the header needs {HEADER}")]
    Truncated(usize),
    #[error("unsupported entry version {0}, expected {VERSION}")]
    Version(u8),
    #[error("unknown entry kind {0}")]
    Kind(u8),
    #[error("failed to decode command: {0}")]
    Command(#[from] CodecError),
    #[error("failed to decode membership: {0}")]
    Membership(#[from] serde_json::Error),
}

pub(crate) fn encode(entry: &Entry) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size(entry) + OVERHEAD_BYTES);
    encode_into(entry, &mut bytes);
    bytes
}

/// Appends the encoded entry to `bytes`.
pub(crate) fn encode_into(entry: &Entry, bytes: &mut Vec<u8>) {
    let kind = match &entry.payload {
        EntryPayload::Blank => BLANK,
        EntryPayload::Normal(_) => COMMAND,
        EntryPayload::Membership(_) => MEMBERSHIP,
    };
    bytes.put_u8(VERSION);
    bytes.put_u64(entry.log_id.leader_id.term);
    bytes.put_u64(entry.log_id.leader_id.node_id);
    bytes.put_u8(kind);

    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(command) => command.encode_into(bytes),
        EntryPayload::Membership(membership) => {
            serde_json::to_writer(bytes, membership).expect("serializing to JSON cannot fail")
        }
    }
}

/// Estimates the encoded size of an entry.
pub(crate) fn size(entry: &Entry) -> usize {
    fn txn_size(txn: &Txn) -> usize {
        let ops = txn.success.iter().chain(&txn.failure);
        ops.map(|op| match op {
            Op::Put { key, value, .. } => key.len() + value.len(),
            Op::Update { key, value, .. } => key.len() + value.as_ref().map_or(0, |value| value.len()),
            Op::Txn(inner) => txn_size(inner),
            Op::DeleteRange { .. } | Op::Range(_) => 0,
        })
        .sum()
    }

    match &entry.payload {
        EntryPayload::Normal(Command::Txn(txn)) => HEADER + txn_size(txn),
        _ => HEADER,
    }
}

pub(crate) fn decode(index: u64, mut bytes: &[u8]) -> Result<Entry, EntryError> {
    if bytes.len() < HEADER {
        return Err(EntryError::Truncated(bytes.len()));
    }
    match bytes.get_u8() {
        VERSION => {}
        found => return Err(EntryError::Version(found)),
    }

    let leader_id = LeaderId { term: bytes.get_u64(), node_id: bytes.get_u64() };
    let payload = match bytes.get_u8() {
        BLANK => EntryPayload::Blank,
        COMMAND => EntryPayload::Normal(Command::decode(bytes)?),
        MEMBERSHIP => EntryPayload::Membership(serde_json::from_slice(bytes)?),
        found => return Err(EntryError::Kind(found)),
    };
    Ok(Entry { log_id: LogId { leader_id, index }, payload })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use openraft::Membership;
    use proptest::prelude::*;

    use super::*;

    fn entry(payload: EntryPayload<Command, Membership<u64, crate::Server>>) -> Entry {
        Entry { log_id: LogId { leader_id: LeaderId { term: 3, node_id: 4 }, index: 5 }, payload }
    }

    #[test]
    fn entry_round_trips_and_truncated_entry_is_rejected() {
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], []);
        // The first release stored a server in this form.
        let legacy = crate::Server { level: 0, ..crate::Server::default() };
        assert_eq!(serde_json::from_str::<crate::Server>(r#"{"addr":""}"#).unwrap(), legacy);

        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(Command::Compact { revision: 7 }),
            EntryPayload::Membership(membership),
        ] {
            let entry = entry(payload);
            let bytes = encode(&entry);
            assert_eq!(decode(5, &bytes).unwrap(), entry);
            for end in 0..bytes.len() {
                assert!(decode(5, &bytes[..end]).is_err(), "{entry} cut at {end}");
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>, header in any::<[u8; 16]>(), kind in 0..4u8) {
            let _ = decode(1, &bytes);
            let _ = decode(1, &[&[VERSION], &header[..], &[kind], &bytes[..]].concat());
        }
    }
}
