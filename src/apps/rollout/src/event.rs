//! The progress and the warnings of an operation. Their text may come from a Pod, so it needs escaping for a terminal.

use std::time::Duration;

use derive_more::{Display, From};

use crate::{Error, logs::Sink};

/// Something that happened during an operation, and that is not its result.
#[derive(Debug, From)]
pub enum Event {
    /// A step has started or ended.
    Progress(Progress),
    /// The operation continues despite a problem.
    Warning(Warning),
    /// A line of a container's log, with its line break.
    Log(Sink, Vec<u8>),
}

/// A step of an operation.
#[derive(Debug, Display)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Progress {
    #[display("Moving the files of {name} into the volume {claim}")]
    KeepingFiles { name: String, claim: String },
    #[display("Created namespace {_0}")]
    NamespaceCreated(String),
    #[display("Keeping what another tool has added to the Pods: {}", _0.join(", "))]
    ForeignFieldsKept(Vec<String>),
    #[display("Waiting for an earlier rollout of {_0}")]
    WaitingForRollout(String),
    #[display("Waiting for an earlier release command")]
    WaitingForRelease,
    #[display("Running the release command: {_0}")]
    ReleaseStarted(String),
    #[display("Starting {_0}")]
    Starting(String),
    #[display("Following the logs of {_0} Pods")]
    FollowingSomePods(usize),
    #[display("{message} ({} s so far)", elapsed.as_secs())]
    Pulling { message: String, elapsed: Duration },
    #[display("{name} is ready after {} ms", elapsed.as_millis())]
    Ready { name: String, elapsed: Duration },
    #[display("Watching {name} for crashes for {} s", duration.as_secs())]
    TrialStarted { name: String, duration: Duration },
    #[display("{hosts} must resolve to {}", addresses.join(" or "))]
    IngressServed { hosts: String, addresses: Vec<String> },
    #[display("Waiting for a certificate for {_0}")]
    WaitingForCertificate(String),
    #[display("The cluster's local CA signed the certificate. To trust it, export it with `coracle local-ca`.")]
    LocalCertificate,
    #[display("Restarting {_0}")]
    Restarting(String),
    #[display("Restarting {_0} to apply its migrations")]
    Migrating(String),
    #[display("Applied the migrations {}", _0.join(", "))]
    MigrationsApplied(Vec<String>),
    #[display("The next Pod applies the migrations {}", _0.join(", "))]
    MigrationsDeferred(Vec<String>),
    /// `advice` is empty, or a sentence that starts with a full stop.
    #[display("The database keeps the changes of {}, which must not be edited now{advice}", names.join(", "))]
    MigrationsKept { names: Vec<String>, advice: String },
    #[display("Skipping revision {_0}, which has trapped or was rolled back")]
    RevisionSkipped(u64),
    #[display("Rolling {name} back to revision {number}")]
    RollingBack { name: String, number: u64 },
    #[display("The options are those of `coracle run`. To undo this, use --to {_0}")]
    RollbackReversible(u64),
    #[display("A secret replaces the revision's variable {_0}")]
    RevisionVariableReplaced(String),
    /// `what` is `version` or `scale`.
    #[display("Restored the previous {what} of {name}, which {}", if *is_ready { "is ready" } else { "is not ready yet" })]
    Restored { name: String, what: &'static str, is_ready: bool },
    #[display("Undid the changes to the {} of {name}", kinds.join(" and "))]
    RoutesRestored { name: String, kinds: Vec<String> },
    #[display("The next deployment of {name} in namespace {namespace} gets its secrets")]
    SecretsStored { namespace: String, name: String },
    #[display("Restored the previous secrets")]
    SecretsRestored,
    #[display("The stored secrets have not changed, but the Pods may have older values")]
    SecretsUnchanged,
}

/// A problem that does not fail an operation.
#[derive(Debug, Display)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Warning {
    #[display("{_0}; any files of the app stay on that node")]
    FilesUnknown(String),
    /// A Warning Event, a condition or the exit of a Pod. The text may have several lines.
    #[display("{_0}")]
    Pod(String),
    #[display("{_0}; retrying")]
    WatchBroken(Error),
    #[display("failed to follow the log of {pod}: {source}")]
    LogLost { pod: String, source: std::io::Error },
    /// The text is the cause.
    #[display("{_0}")]
    NoCertificate(String),
    #[display("node port {_0} is not reachable from this host; if the node has a firewall, allow the port there")]
    NodePortUnreachable(u16),
    #[display("the earlier rollout has failed: {_0}")]
    EarlierRolloutFailed(String),
    /// The text is a verb phrase.
    #[display("this rollback {_0}")]
    RollbackRemoves(String),
    #[display("failed to compare the migrations with the database: {_0}")]
    MigrationsUnchecked(Error),
    #[display("the autoscaling of {_0} is suspended until it has a replica again")]
    AutoscalingSuspended(String),
    #[display("{name} is autoscaled, so its load will select {min} to {max} replicas again")]
    Autoscaled { name: String, min: i32, max: i32 },
    #[display("a secret replaces the variable {_0}; remove it from flags and coracle.toml")]
    VariableReplaced(String),
    #[display("the command may still be running; run `kubectl delete job {job} -n {namespace}`")]
    TaskNotStopped { namespace: String, job: String },
    #[display("failed to restore {name}: {source}; run `coracle rollback {name}`")]
    NotRestored { name: String, source: Error },
    #[display("failed to restore the routes of {name}: {source}")]
    RoutesNotRestored { name: String, source: Error },
    #[display("failed to restore the previous secrets: {}", component_base::errors::error_chain(_0))]
    SecretsNotRestored(Error),
    #[display("failed to delete unused Secrets and ConfigMaps: {_0}")]
    NotPruned(Error),
}
