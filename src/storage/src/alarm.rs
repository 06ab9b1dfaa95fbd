//! Cluster-wide alarms, as in etcd. Commands in the Raft log raise and disarm them, so all members agree on them.

use std::collections::BTreeSet;

use crate::{
    CodecError, Command, Op, Rejection, Txn,
    codec::{Reader, Writer},
};

/// The type of an alarm, matching etcd's `AlarmType`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// The quota is exceeded, or no quorum has disk space. Puts and lease grants are rejected; reads and deletes still work.
    NoSpace,
    /// For a member: its replica is corrupt, and it is out of service until it has installed a snapshot from a peer.
    ///
    /// For [`Alarm::CLUSTER`]: the replicas diverge without a majority, or the only replica is corrupt. All writes are
    /// rejected.
    Corrupt,
}

/// An active alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// The ID of the affected member, or [`Alarm::CLUSTER`].
    pub member: u64,
    /// The alarm type.
    pub kind: AlarmKind,
}

/// The set of active alarms.
pub type Alarms = BTreeSet<Alarm>;

impl Alarm {
    /// The member ID that stands for the whole cluster.
    pub const CLUSTER: u64 = 0;
    /// The cluster-wide `CORRUPT` alarm: no replica is known to be correct.
    pub const CLUSTER_CORRUPT: Self = Self { member: Self::CLUSTER, kind: AlarmKind::Corrupt };
}

impl AlarmKind {
    /// Returns the name that etcd uses for this alarm type.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }

    /// Returns the encoded value, which equals etcd's `AlarmType` number.
    pub fn number(self) -> u8 {
        match self {
            Self::NoSpace => 1,
            Self::Corrupt => 2,
        }
    }

    /// The inverse of [`AlarmKind::number`].
    ///
    /// # Errors
    /// Fails if the number is unknown.
    pub fn from_number(number: u8) -> Result<Self, CodecError> {
        match number {
            1 => Ok(Self::NoSpace),
            2 => Ok(Self::Corrupt),
            found => Err(CodecError::Unknown { what: "alarm", found }),
        }
    }
}

impl std::fmt::Display for Alarm {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = self.kind.name();
        match self.member {
            Self::CLUSTER => write!(formatter, "{kind} of the cluster"),
            member => write!(formatter, "{kind} of server {member}"),
        }
    }
}

/// Returns the reason why the active `alarms` block `command`, if they do.
pub(crate) fn rejection(alarms: &Alarms, command: &Command) -> Option<Rejection> {
    if alarms.is_empty() || matches!(command, Command::Alarm { .. } | Command::SkipRevisions { .. }) {
        return None;
    }
    if alarms.contains(&Alarm::CLUSTER_CORRUPT) {
        return Some(Rejection::ClusterCorrupt);
    }

    let needs_space = match command {
        Command::Txn(txn) => contains_put(txn),
        Command::LeaseGrant { .. } => true,
        Command::LeaseRevoke { .. }
        | Command::Compact { .. }
        | Command::Alarm { .. }
        | Command::SkipRevisions { .. } => false,
    };
    let out_of_space = || alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
    (needs_space && out_of_space()).then_some(Rejection::NoSpace)
}

/// Whether either branch contains a put. As in etcd, this is decided before the comparisons are evaluated.
fn contains_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put { .. } | Op::Update { .. } => true,
        Op::Txn(inner) => contains_put(inner),
        Op::DeleteRange { .. } | Op::Range(_) => false,
    })
}

pub(crate) fn encode(alarms: &Alarms) -> Vec<u8> {
    let mut writer = Writer::default();
    for Alarm { member, kind } in alarms {
        writer.u64(*member);
        writer.u8(kind.number());
    }
    writer.finish()
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Alarms, CodecError> {
    let mut alarms = Alarms::new();
    for record in bytes.chunks(9) {
        let mut reader = Reader::copied(record);
        alarms.insert(Alarm { member: reader.u64()?, kind: AlarmKind::from_number(reader.u8()?)? });
    }
    Ok(alarms)
}
