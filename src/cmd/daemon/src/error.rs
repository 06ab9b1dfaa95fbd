//! The error of a long-running subcommand.

use api_client::ACCESS_COMMAND;
use cli_base::CliError;

/// The reason that a role or the runtime failed.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A failure that any subcommand can have.
    #[error(transparent)]
    Cli(#[from] CliError),
    /// The server failed.
    #[error(transparent)]
    Server(#[from] ::server::ServerError),
    /// The agent failed.
    #[error(transparent)]
    Agent(#[from] ::agent::AgentError),
    /// The container runtime failed.
    #[error(transparent)]
    Runtime(#[from] ::runtime::Error),
    /// The Wasm instance pool does not fit.
    #[error(transparent)]
    PoolSize(#[from] ::runtime::PoolSizeError),
    /// The node's options are valid, but what they refer to is not.
    #[error(transparent)]
    NodeConfig(#[from] crate::agent::NodeConfigError),
    /// `coracle up` failed beside a cluster that listens at this address.
    #[error(
        "failed to start: {0} is already in use by a Coracle cluster on this host; to use that cluster, run \
         `{ACCESS_COMMAND}`; for a second one, choose other addresses with --listen and --kubelet-listen"
    )]
    HostClusterRunning(std::net::SocketAddr),
    /// The CIDRs of the userspace datapath overlap those of another cluster.
    #[error(
        "failed to start: another Coracle cluster on this host uses the CIDRs {pods} and {services}; stop it, or choose others \
         in 127.64.0.0/10, such as --cluster-cidr 127.80.0.0/12 --service-cidr 127.97.0.0/16 (for an existing cluster, with \
         `coracle network migrate`)"
    )]
    CidrsInUse {
        /// The other cluster's Pod CIDR.
        pods: ipnet::Ipv4Net,
        /// The other cluster's Service CIDR.
        services: ipnet::Ipv4Net,
    },
    /// A running server or runtime is of a release that this one does not work with.
    #[error(transparent)]
    TooOld(#[from] component_helpers::version_skew::TooOld),
    /// A task has panicked, and the role does not restart.
    #[error(transparent)]
    Panic(component_base::Panic),
    /// `--upgrade-key-file` is unreadable or has no key.
    #[error("--upgrade-key-file: {0}")]
    UpgradeKey(#[source] signature::KeyError),
}
