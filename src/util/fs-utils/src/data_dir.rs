//! The names in a data directory that several crates use. They are part of the stored format.
//!
//! `coracle server` has a server's entries, and `coracle agent` a node's. `coracle up` has a server's, and a node's in [`AGENT`].

use std::path::{Path, PathBuf};

use crate::pid_file::PidFile;

/// The default data directory of `coracle server` and `coracle up`, relative to the working directory.
pub const SERVER_DEFAULT: &str = "coracle-data";
/// The default data directory of `coracle agent`, relative to the working directory.
pub const AGENT_DEFAULT: &str = "coracle-agent";
/// Maps each IP from a flag to the interface that had it.
pub const INTERFACES: &str = "interfaces.json";

/// A server's state.
pub const SERVER: &str = "server";
/// The server's cluster ID and member ID, in [`SERVER`].
pub const SERVER_IDENTITY: &str = "identity.json";
/// Locked by a server while it runs.
pub const SERVER_LOCK: &str = "server/store/LOCK";
/// The administrator's kubeconfig, which a server writes at each start.
pub const ADMIN_KUBECONFIG: &str = "admin.kubeconfig";
/// The node's data directory within that of `coracle up`.
pub const AGENT: &str = "agent";
/// The log of the cluster that `coracle run` starts.
pub const LOCAL_CLUSTER_LOG: &str = "coracle.log";
/// Serializes the starts of that cluster.
pub const LOCAL_CLUSTER_LOCK: &str = "start.lock";

/// Locked by an agent while it runs.
pub const AGENT_LOCK: &str = "agent.lock";
/// A node's name, keys and certificates.
pub const IDENTITY: &str = "identity";
/// The cluster's CA certificates, in [`IDENTITY`].
pub const CLUSTER_CA: &str = "ca.crt";
/// The kubelet's state.
pub const KUBELET: &str = "kubelet";
/// A node's offline cache.
pub const OFFLINE_CACHE: &str = "memory";
/// The state, images and sockets of the built-in runtime.
pub const RUNTIME: &str = "runtime";
/// Locked by the runtime while it runs, in [`RUNTIME`].
pub const RUNTIME_LOCK: &str = "runtime.pid";
/// The CRI socket of the built-in runtime.
pub const CRI_SOCKET: &str = "runtime/cri.sock";

/// Whether `data_dir` holds the state of a server that has bootstrapped or joined a cluster.
pub fn has_server_state(data_dir: &Path) -> bool {
    [SERVER_IDENTITY, "store/db"].iter().any(|name| data_dir.join(SERVER).join(name).exists())
}

/// Whether a server has locked the store in `data_dir`.
pub fn is_server_running(data_dir: &Path) -> bool {
    PidFile::is_locked(&data_dir.join(SERVER_LOCK))
}

/// Returns the PID files of a node's agent and of its runtime. Stop them in this order, or the agent restarts the runtime.
pub fn node_locks(node_dir: &Path) -> [PathBuf; 2] {
    [node_dir.join(AGENT_LOCK), node_dir.join(RUNTIME).join(RUNTIME_LOCK)]
}
