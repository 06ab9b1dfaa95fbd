//! The replicated state of encryption.
//!
//! | store key | value |
//! |---|---|
//! | `/coracle/encryption/v1/state` | [`State`] as JSON. A store without it is unencrypted |
//! | `/coracle/encryption/v1/done/MEMBER` | the mod revision of the last state whose phase that member has completed |
//!
//! The leader moves to the next phase only when every member, learners included, has completed the current one. So
//! any single server has the keys for its replica, which `coracle member reset` relies on. Every write is conditional
//! on the state that it was derived from, and every step can be repeated, so a rotation resumes after any crash.

use std::collections::BTreeSet;

use encryption::KeyId;
use raft::Member;
use serde::{Deserialize, Serialize};
use storage::{Compare, CompareOp, KeyRange, KeyValue, Op, RangeRequest, RangeResponse, Store, StoreError, Txn};

/// The prefix of the store keys that record the state of encryption.
pub const PREFIX: &str = "/coracle/encryption/v1/";
pub(crate) const STATE: &str = "/coracle/encryption/v1/state";
const DONE: &str = "/coracle/encryption/v1/done/";

/// The phases of a key rotation, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The leader generates a key.
    #[default]
    Generating,
    /// Every server copies the new key to its disk.
    Distributing,
    /// Writes use the new key, and the leader rewrites the existing Secrets and compacts their history.
    Reencrypting,
    /// Every server removes the old versions from its disk, and then the old key.
    Erasing,
    /// No rotation is in progress.
    Complete,
}

/// The keys in use, and the progress of their rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    pub phase: Phase,
    /// The key for writes. Without it, they are plaintext.
    pub active: Option<KeyId>,
    /// The key that is being distributed. It has encrypted nothing yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<KeyId>,
    /// The key that is being replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<KeyId>,
}

impl State {
    /// Returns the state in which `key` is distributed.
    pub fn distributing(self, key: KeyId) -> Self {
        Self { phase: Phase::Distributing, next: Some(key), ..self }
    }

    /// Returns the state that follows once the work of this phase is done. [`Phase::Generating`] has none without a key.
    pub fn successor(self) -> Self {
        match self.phase {
            Phase::Generating => self,
            Phase::Distributing => {
                Self { phase: Phase::Reencrypting, active: self.next, next: None, previous: self.active }
            }
            Phase::Reencrypting => Self { phase: Phase::Erasing, previous: None, ..self },
            Phase::Erasing => Self { phase: Phase::Complete, ..self },
            Phase::Complete => Self { phase: Phase::Generating, ..self },
        }
    }

    /// Returns the keys that stored Secrets may be encrypted with.
    pub fn keys_in_use(self) -> impl Iterator<Item = KeyId> {
        self.active.into_iter().chain(self.previous)
    }
}

/// All records, as of one revision.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub state: State,
    /// The mod revision of the state, or 0 if it does not exist.
    pub state_revision: u64,
    /// The members that have completed the phase.
    pub done: BTreeSet<u64>,
    /// The revision of the read.
    pub revision: u64,
}

impl Records {
    /// Reads the latest records. A stale state would make a server delete a key that is in use.
    pub async fn read(store: &dyn Store) -> Result<Self, StoreError> {
        Self::decode(&store.range(RangeRequest::new(KeyRange::prefix(PREFIX))).await?)
    }

    pub fn decode(response: &RangeResponse) -> Result<Self, StoreError> {
        let Some(record) = response.kvs.iter().find(|kv| kv.key == STATE) else {
            return Ok(Self { revision: response.revision, ..Self::default() });
        };
        let state = serde_json::from_slice(&record.value)
            .map_err(|error| StoreError::Corrupt { file: format!("the record {STATE}"), message: error.to_string() })?;

        let current = record.mod_revision.to_string();
        let member = |kv: &KeyValue| std::str::from_utf8(&kv.key).ok()?.strip_prefix(DONE)?.parse().ok();
        let done = response.kvs.iter().filter(|kv| kv.value == current).filter_map(member).collect();
        Ok(Self { state, state_revision: record.mod_revision, done, revision: response.revision })
    }

    /// Returns the members that keep the leader from completing the phase.
    pub fn waiting_for(&self, mut members: Vec<Member>) -> Vec<Member> {
        members.retain(|member| match self.state.phase {
            Phase::Distributing | Phase::Reencrypting | Phase::Erasing => !self.done.contains(&member.id),
            Phase::Generating | Phase::Complete => false,
        });
        members
    }

    /// Returns a transaction that runs `ops` if the state has not changed since it was read.
    pub fn if_unchanged(&self, ops: Vec<Op>) -> Txn {
        let unchanged = Compare::ModRevision { key: STATE.into(), op: CompareOp::Equal, value: self.state_revision };
        Txn { compare: vec![unchanged], success: ops, failure: Vec::new() }
    }

    /// Returns the transaction that replaces the state.
    pub fn transition(&self, state: State) -> Txn {
        let value = serde_json::to_vec(&state).expect("serializing to JSON cannot fail").into();
        let put = Op::Put { key: STATE.into(), value, lease: 0 };
        self.if_unchanged(vec![put, Op::DeleteRange { range: KeyRange::prefix(DONE) }])
    }

    /// Returns the transaction that records that `member` has completed the phase.
    pub fn acknowledge(&self, member: u64) -> Txn {
        let key = format!("{DONE}{member}").into();
        let value = self.state_revision.to_string().into();
        self.if_unchanged(vec![Op::Put { key, value, lease: 0 }])
    }
}
