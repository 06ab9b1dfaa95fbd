//! The kinds of fault, their weights and their conflicts.

use std::{collections::BTreeSet, fmt};

use clap::ValueEnum;

/// A kind of fault that the nemesis can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// Kill a server with SIGKILL, then restart it
    Kill,
    /// Stop a server with SIGTERM, require a clean exit, then restart it
    Restart,
    /// Pause a server with SIGSTOP, then resume it
    Pause,
    /// Partition a server from all other machines and the clients
    Isolate,
    /// Partition a server from the other servers; clients can still reach all of them
    Partition,
    /// Drop traffic between a server and the other servers in one direction
    OneWay,
    /// Drop half of the packets to and from a server
    Loss,
    /// Add 75 ms of latency, with 50 ms of jitter, to and from a server
    Delay,
    /// Add up to 1 s to every fsync of a server
    SlowDisk,
    /// Block every fsync of a server
    HungDisk,
    /// Kill a server and damage a file of its store, then wait until it has rebuilt its replica by itself
    DamagedDisk,
    /// Fill a server's disk
    FullDisk,
    /// Step a server's wall clock forward or back
    Clock,
    /// Kill a server and wipe its disk, then remove it and join it again
    Wipe,
    /// Remove a healthy server, then join it again
    Replace,
    /// Join a fourth server, then remove it
    Grow,
    /// Transfer leadership to a random member
    Transfer,
    /// Isolate a server until the Raft log is compacted, so that it needs a snapshot
    Lag,
    /// Kill a node's agent, then restart it
    Agent,
    /// Fill the disks of several hosts at once
    FullDisks,
    /// Fill a host's disk, and keep taking any space that is freed
    HoardDisk,
    /// Kill all processes of a host and take its link down, then start it again
    PowerCut,
    /// Kill a node's container runtime
    Runtime,
    /// Run a Pod that writes to its log, an emptyDir or /tmp without end
    Writer,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

impl Fault {
    /// All faults, each repeated according to its weight.
    pub const ALL: [Self; 35] = [
        Self::Restart,
        Self::Kill,
        Self::Kill,
        Self::Kill,
        Self::Pause,
        Self::Pause,
        Self::Isolate,
        Self::Isolate,
        Self::Partition,
        Self::Partition,
        Self::OneWay,
        Self::OneWay,
        Self::Loss,
        Self::Loss,
        Self::Delay,
        Self::Delay,
        Self::SlowDisk,
        Self::HungDisk,
        Self::DamagedDisk,
        Self::FullDisk,
        Self::Clock,
        Self::Wipe,
        Self::Replace,
        Self::Grow,
        Self::Transfer,
        Self::Lag,
        Self::Agent,
        Self::FullDisks,
        Self::FullDisks,
        Self::HoardDisk,
        Self::HoardDisk,
        Self::PowerCut,
        Self::PowerCut,
        Self::Runtime,
        Self::Writer,
    ];

    /// Whether the fault can affect the runtime or the disk of an agent's node.
    pub fn affects_pods(self) -> bool {
        matches!(self, Self::FullDisks | Self::HoardDisk | Self::PowerCut | Self::Runtime | Self::Writer)
    }

    /// Whether the fault changes membership or leadership. Only one such fault runs at a time.
    pub(super) fn changes_members(self) -> bool {
        matches!(self, Self::Wipe | Self::DamagedDisk | Self::Replace | Self::Grow | Self::Transfer)
    }

    /// Whether the fault stops or starts the host's process. Only one such fault runs per host at a time.
    pub(super) fn controls_process(self) -> bool {
        matches!(
            self,
            Self::Kill | Self::Restart | Self::Wipe | Self::DamagedDisk | Self::Replace | Self::Agent | Self::PowerCut
        )
    }
}

/// Repeats each of `faults`, or every fault if it is empty, according to its weight. The result does not depend on the
/// input order, so a seed always draws the same sequence.
pub fn weighted(faults: &[Fault]) -> Vec<Fault> {
    Fault::ALL.into_iter().filter(|fault| faults.is_empty() || faults.contains(fault)).collect()
}

/// Formats `faults` without duplicates, as a value for `--faults`.
pub fn names(faults: &[Fault]) -> String {
    let unique: BTreeSet<_> = faults.iter().collect();
    unique.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
