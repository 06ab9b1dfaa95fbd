//! The openraft type configuration, and aliases for it.

use openraft::{
    metrics::{RaftDataMetrics, RaftServerMetrics},
    raft::AppendEntriesRequest,
    type_config::alias,
    vote::leader_id_adv,
};
use storage::{Command, Outcome};

use crate::Server;

openraft::declare_raft_types!(
    /// The application types: requests are keyspace commands, and responses are their outcomes.
    pub TypeConfig:
        D = Command,
        R = Outcome,
        Node = Server,
);

pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
/// A term and its leader. The term alone is not unique: openraft allows two leaders in one term, the later one with the
/// higher ID.
pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, u64>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, crate::SnapshotData>;
pub(crate) type Raft = openraft::Raft<TypeConfig, crate::state_machine::StateMachine>;
pub(crate) type Append = AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type ServerMetrics = alias::WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;
pub(crate) type DataMetrics = alias::WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>;
