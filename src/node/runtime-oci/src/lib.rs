//! Runs Linux containers with libcontainer.
//!
//! ```text
//!   runtime                                          per-Pod shim (same binary, single-threaded)
//!   LinuxRuntime ─► Pod ── spawn, reconnect ───────► shim ────────┬─ fork ─► libcontainer ─► container
//!                    └► Container ── Connection ─── pod/socket ───┤
//!                         start, stop, exec, usage                └─ logs, exit statuses, reaping
//! ```
//!
//! A [`Pod`] holds what its containers share: a directory, a cgroup and namespaces. Its shim is the parent of its
//! containers.
//!
//! **Guarantees.** Containers outlive the runtime, which reconnects through the socket in the Pod's directory. Crashes
//! leak nothing: containers are killed if their shim dies, and processes of unknown Pods are killed at the next
//! startup. A container's output is in its log before its exit is reported. A container cannot write to the `coracle`
//! binary, and has no descriptor, environment variable or privilege that is not in its OCI spec. Unsupported settings
//! are rejected with the name of the Pod field.
//!
//! **User namespaces.** For `hostUsers: false`, the kubelet allocates an ID range ([`user_range`]). The Pod's user namespace
//! owns its network namespace and is found through it, also after a restart. The `images` crate idmaps image layers before it
//! stacks them, and `staged_mounts` idmaps volumes before libcontainer mounts them. Ownership on disk does not change.
//!
//! **Assumption.** The Pod's directory is below a directory that only its owner can access.
//!
//! The `images` crate provides root file systems, `runtime` tracks sandboxes, and the kubelet prepares volumes.

pub mod cdi;
mod cgroup;
mod connection;
mod container;
mod error;
mod exec;
mod executable;
mod kernel;
mod message;
mod mount_fixups;
mod mount_points;
mod pod;
mod pod_files;
mod service;
mod shim;
mod shim_spawner;
mod spec;
mod staged_mounts;
mod streams;
mod terminal;
#[cfg(test)]
mod tests;
mod validation;

pub use cgroup::{CgroupError, Counters, DiskIo, Usage, WorkerCgroup, check_cgroups};
pub use connection::CallError;
pub use container::{Container, Exit};
pub use error::{HostError, InvalidRequest, LinuxError, StartError};
pub use exec::Output;
pub use kernel::{KernelOption, MissingSyscall, check_syscalls, missing_kernel_options};
use mount_utils::mounts;
pub use pod::{ContainerSpec, Pod, SHARED_DIR};
pub use service::{Config, LinuxRuntime, cgroup_in_use, remove_cgroup};
pub use shim::{ShimError, run as run_zygote};
pub use spec::{Image, SpecError};
pub use validation::{UnsupportedField, user_range};
