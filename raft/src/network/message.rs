//! Frame bodies. Frequent messages are binary, with entries in the log's encoding. The rest are JSON.
//!
//! ```text
//! append     vote │ previous log ID │ committed log ID │ count u32 │ index u64, length u32, entry …
//! response   tag u8 │ result; or leader ID u64, 0 if unknown; or error message
//! ```

use bytes::{Buf, BufMut, Bytes, TryGetError};
use openraft::raft::{AppendError, VoteRequest};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{PeerError, frame::FrameError};
use crate::{
    TypeConfig,
    entry::{self, EntryError},
    types::{Append, AppendResult, LeaderId, LogId, Vote},
};

/// The frame kinds that follow the handshake.
pub(crate) mod kind {
    /// A liveness check with an empty body.
    pub(crate) const PING: u8 = 10;
    /// The response to `PING`.
    pub(crate) const PONG: u8 = 11;
    /// An `AppendEntries` request. Those with the same request ID form a stream.
    pub(crate) const APPEND: u8 = 12;
    /// The response to one `APPEND`.
    pub(crate) const APPENDED: u8 = 13;
    /// The client ends an append stream.
    pub(crate) const APPEND_END: u8 = 14;
    /// The server has sent all responses of an append stream.
    pub(crate) const APPEND_DONE: u8 = 15;
    /// A `RequestVote` request.
    pub(crate) const VOTE: u8 = 16;
    /// A pre-vote request.
    pub(crate) const PRE_VOTE: u8 = 17;
    /// A leadership transfer request.
    pub(crate) const TRANSFER: u8 = 18;
    /// A command forwarded to the leader.
    pub(crate) const PROPOSE: u8 = 19;
    /// A read index request.
    pub(crate) const READ_INDEX: u8 = 20;
    /// A membership change forwarded to the leader.
    pub(crate) const CHANGE: u8 = 21;
    /// The start of a snapshot transfer.
    pub(crate) const SNAPSHOT: u8 = 22;
    /// A snapshot chunk.
    pub(crate) const SNAPSHOT_PART: u8 = 23;
    /// The end of a snapshot transfer.
    pub(crate) const SNAPSHOT_END: u8 = 24;
    /// A lease keep-alive or TTL request for the leader.
    pub(crate) const LEASE: u8 = 27;
    /// The server is shutting down, and has not processed any request that it has not responded to.
    pub(crate) const GOODBYE: u8 = 28;
    /// A request for keyspace digests.
    pub(crate) const DIGEST: u8 = 29;
    /// A request for the offset at which a snapshot transfer can resume.
    pub(crate) const SNAPSHOT_HAVE: u8 = 30;
    /// The response to any request other than `PING` and `APPEND`.
    pub(crate) const RESPONSE: u8 = 26;
}

/// The first byte of a [`Response`].
mod response_tag {
    pub(super) const DONE: u8 = 0;
    pub(super) const NOT_LEADER: u8 = 1;
    pub(super) const UNAVAILABLE: u8 = 2;
    pub(super) const UNKNOWN: u8 = 3;
    pub(super) const INVALID: u8 = 4;
}

/// The first byte of an [`AppendResult`].
mod appended_tag {
    pub(super) const MATCHED: u8 = 0;
    pub(super) const CONFLICT: u8 = 1;
    pub(super) const HIGHER_VOTE: u8 = 2;
}

/// The first byte of an optional log ID.
mod option_tag {
    pub(super) const NONE: u8 = 0;
    pub(super) const SOME: u8 = 1;
}

/// An error decoding a frame body.
#[derive(Debug, thiserror::Error)]
pub(super) enum MessageError {
    #[error("truncated message: {0}")]
    Truncated(#[from] TryGetError),
    #[error("message has {0} trailing bytes")]
    TrailingBytes(usize),
    #[error("unknown message tag {0}")]
    Tag(u8),
    #[error("invalid entry {0} in message: {1}")]
    Entry(u64, EntryError),
    #[error("failed to decode message: {0}")]
    Json(#[from] serde_json::Error),
}

impl From<MessageError> for PeerError {
    fn from(error: MessageError) -> Self {
        Self::Protocol(error.to_string())
    }
}

impl From<MessageError> for FrameError {
    fn from(error: MessageError) -> Self {
        Self::Io(std::io::Error::new(std::io::ErrorKind::InvalidData, error.to_string()))
    }
}

/// The result of a peer request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Response {
    /// Success, with the encoded result.
    Done(Bytes),
    /// No effect: this member is not the leader. Contains the leader's ID, if known.
    NotLeader(Option<u64>),
    /// No effect: the request cannot be served at the moment.
    Unavailable(String),
    /// The request may or may not have taken effect, or may still do so.
    Unknown(String),
    /// No effect: the request is invalid.
    Invalid(String),
}

impl Response {
    /// Builds a successful response with a JSON body.
    pub(crate) fn json(value: &impl Serialize) -> Self {
        Self::Done(json(value))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let (tag, body) = match self {
            Self::Done(body) => (response_tag::DONE, &body[..]),
            Self::NotLeader(leader) => {
                bytes.put_u8(response_tag::NOT_LEADER);
                bytes.put_u64(leader.unwrap_or(0));
                return bytes;
            }
            Self::Unavailable(reason) => (response_tag::UNAVAILABLE, reason.as_bytes()),
            Self::Unknown(reason) => (response_tag::UNKNOWN, reason.as_bytes()),
            Self::Invalid(reason) => (response_tag::INVALID, reason.as_bytes()),
        };
        bytes.reserve(1 + body.len());
        bytes.put_u8(tag);
        bytes.extend_from_slice(body);
        bytes
    }

    pub(super) fn decode(mut body: Bytes) -> Result<Self, MessageError> {
        let text = |body: Bytes| String::from_utf8_lossy(&body).into_owned();
        Ok(match body.try_get_u8()? {
            response_tag::DONE => Self::Done(body),
            response_tag::NOT_LEADER => {
                let leader = body.try_get_u64()?;
                ensure_consumed(&body)?;
                Self::NotLeader((leader > 0).then_some(leader))
            }
            response_tag::UNAVAILABLE => Self::Unavailable(text(body)),
            response_tag::UNKNOWN => Self::Unknown(text(body)),
            response_tag::INVALID => Self::Invalid(text(body)),
            tag => return Err(MessageError::Tag(tag)),
        })
    }
}

/// The body of a `VOTE` or `PRE_VOTE` frame. It is separate from openraft's type, whose fields change between releases.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoteBody {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader has transferred leadership to the candidate.
    #[serde(default)]
    leadership_transfer: bool,
}

impl VoteBody {
    /// Returns the request for a voter whose vote is `own`. A leadership transfer overrides the lease of whichever
    /// leader the voter follows, which is safe because reads never rely on that lease.
    pub(super) fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let Self { vote, last_log_id, leadership_transfer } = self;
        VoteRequest { vote, last_log_id, leadership_transfer_from: leadership_transfer.then_some(own) }
    }
}

impl From<VoteRequest<TypeConfig>> for VoteBody {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<TypeConfig>) -> Self {
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

pub(crate) fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("serializing to JSON cannot fail").into()
}

pub(super) fn from_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, MessageError> {
    Ok(serde_json::from_slice(body)?)
}

pub(super) fn encode_append(append: &Append) -> Vec<u8> {
    let entries = append.entries.iter().map(|entry| entry::size(entry) + entry::OVERHEAD_BYTES);
    let mut bytes = Vec::with_capacity(entry::OVERHEAD_BYTES + entries.sum::<usize>());
    put_vote(&mut bytes, &append.vote);
    put_log_id(&mut bytes, append.prev_log_id);
    put_log_id(&mut bytes, append.leader_commit);
    bytes.put_u32(u32::try_from(append.entries.len()).expect("batch size fits in u32"));

    for entry in &append.entries {
        bytes.put_u64(entry.log_id.index);
        let length = bytes.len();
        bytes.put_u32(0);
        entry::encode_into(entry, &mut bytes);
        let encoded = u32::try_from(bytes.len() - length - 4).expect("commands are bounded far below 4 GiB");
        bytes[length..length + 4].copy_from_slice(&encoded.to_be_bytes());
    }

    bytes
}

pub(super) fn decode_append(mut bytes: &[u8]) -> Result<Append, MessageError> {
    let vote = take_vote(&mut bytes)?;
    let prev_log_id = take_log_id(&mut bytes)?;
    let leader_commit = take_log_id(&mut bytes)?;
    let count = bytes.try_get_u32()?;
    let mut entries = Vec::new();
    for _ in 0..count {
        let index = bytes.try_get_u64()?;
        let length = bytes.try_get_u32()? as usize;
        let entry = bytes.split_at_checked(length);
        let (entry, rest) = entry.ok_or(TryGetError { requested: length, available: bytes.len() })?;
        entries.push(entry::decode(index, entry).map_err(|error| MessageError::Entry(index, error))?);
        bytes = rest;
    }

    ensure_consumed(bytes)?;
    Ok(Append { vote, prev_log_id, entries, leader_commit })
}

pub(super) fn encode_appended(appended: &AppendResult) -> Vec<u8> {
    let mut bytes = Vec::new();
    match appended {
        Ok(matching) => {
            bytes.put_u8(appended_tag::MATCHED);
            put_log_id(&mut bytes, *matching);
        }
        // Without the hint, the leader finds the last common entry by binary search.
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            bytes.put_u8(appended_tag::CONFLICT);
            put_log_id(&mut bytes, Some(*log_id));
        }
        Err(AppendError::HigherVote(vote)) => {
            bytes.put_u8(appended_tag::HIGHER_VOTE);
            put_vote(&mut bytes, vote);
        }
    }

    bytes
}

pub(super) fn decode_appended(mut bytes: &[u8]) -> Result<AppendResult, MessageError> {
    let appended = match bytes.try_get_u8()? {
        appended_tag::MATCHED => Ok(take_log_id(&mut bytes)?),
        appended_tag::CONFLICT => {
            let log_id = take_log_id(&mut bytes)?.ok_or(MessageError::Tag(option_tag::NONE))?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        appended_tag::HIGHER_VOTE => Err(AppendError::HigherVote(take_vote(&mut bytes)?)),
        tag => return Err(MessageError::Tag(tag)),
    };
    ensure_consumed(bytes)?;
    Ok(appended)
}

fn ensure_consumed(rest: &[u8]) -> Result<(), MessageError> {
    if rest.is_empty() { Ok(()) } else { Err(MessageError::TrailingBytes(rest.len())) }
}

fn put_vote(bytes: &mut Vec<u8>, vote: &Vote) {
    bytes.put_u64(vote.leader_id.term);
    bytes.put_u64(vote.leader_id.node_id);
    bytes.put_u8(vote.committed.into());
}

fn take_vote(bytes: &mut &[u8]) -> Result<Vote, MessageError> {
    let leader_id = LeaderId { term: bytes.try_get_u64()?, node_id: bytes.try_get_u64()? };
    let committed = match bytes.try_get_u8()? {
        0 => false,
        1 => true,
        tag => return Err(MessageError::Tag(tag)),
    };
    Ok(Vote { leader_id, committed })
}

fn put_log_id(bytes: &mut Vec<u8>, log_id: Option<LogId>) {
    let Some(LogId { leader_id, index }) = log_id else { return bytes.put_u8(option_tag::NONE) };
    bytes.put_u8(option_tag::SOME);
    bytes.put_u64(leader_id.term);
    bytes.put_u64(leader_id.node_id);
    bytes.put_u64(index);
}

fn take_log_id(bytes: &mut &[u8]) -> Result<Option<LogId>, MessageError> {
    match bytes.try_get_u8()? {
        option_tag::NONE => Ok(None),
        option_tag::SOME => {
            let leader_id = LeaderId { term: bytes.try_get_u64()?, node_id: bytes.try_get_u64()? };
            Ok(Some(LogId { leader_id, index: bytes.try_get_u64()? }))
        }
        tag => Err(MessageError::Tag(tag)),
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use proptest::prelude::*;
    use storage::Command;

    use super::*;
    use crate::types::Entry;

    fn log_id() -> impl Strategy<Value = LogId> {
        (0..9u64, 1..4u64, 0..99u64)
            .prop_map(|(term, node_id, index)| LogId { leader_id: LeaderId { term, node_id }, index })
    }

    fn vote() -> impl Strategy<Value = Vote> {
        (log_id(), any::<bool>()).prop_map(|(log_id, committed)| Vote { leader_id: log_id.leader_id, committed })
    }

    /// Servers of two releases form one cluster during an upgrade.
    #[test]
    fn leadership_transfer_vote_keeps_its_wire_format() {
        let wire = r#"{"vote":{"leader_id":{"term":4,"node_id":2},"committed":false},"last_log_id":null,"leadership_transfer":true}"#;
        let leader = Vote::new_committed(3, 1);
        let request = VoteRequest { vote: Vote::new(4, 2), last_log_id: None, leadership_transfer_from: Some(leader) };

        assert_eq!(from_json::<VoteBody>(wire.as_bytes()).unwrap().into_request(leader), request);
        assert_eq!(json(&VoteBody::from(request)), wire);
    }

    proptest! {
        #[test]
        fn append_round_trips_and_truncated_append_fails(
            vote in vote(), before in proptest::option::of(log_id()), commit in proptest::option::of(log_id()),
            ids in proptest::collection::vec(log_id(), 0..5), cut: prop::sample::Index,
        ) {
            let payload = |index| match index % 2 {
                0 => EntryPayload::Blank,
                _ => EntryPayload::Normal(Command::Compact { revision: index }),
            };
            let entries = ids.into_iter().map(|log_id| Entry { log_id, payload: payload(log_id.index) }).collect();
            let append = Append { vote, prev_log_id: before, entries, leader_commit: commit };
            let bytes = encode_append(&append);
            let decoded = decode_append(&bytes).unwrap();
            prop_assert_eq!(format!("{decoded:?}"), format!("{append:?}"));
            prop_assert!(decode_append(&bytes[..cut.index(bytes.len())]).is_err());
            prop_assert!(decode_append(&[&bytes[..], &[0]].concat()).is_err());
        }

        #[test]
        fn responses_round_trip(vote in vote(), id in log_id(), matching in proptest::option::of(log_id()), text: String) {
            let conflict = AppendError::Conflict { log_id: id, hint: None };
            for appended in [Ok(matching), Err(conflict), Err(AppendError::HigherVote(vote))] {
                prop_assert_eq!(decode_appended(&encode_appended(&appended)).unwrap(), appended);
            }

            for response in [
                Response::Done(text.clone().into()),
                Response::NotLeader(None),
                Response::NotLeader(Some(3)),
                Response::Unavailable(text.clone()),
                Response::Unknown(text.clone()),
                Response::Invalid(text.clone()),
            ] {
                prop_assert_eq!(Response::decode(response.encode().into()).unwrap(), response);
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = (decode_append(&bytes), decode_appended(&bytes), Response::decode(bytes.into()));
        }
    }
}
