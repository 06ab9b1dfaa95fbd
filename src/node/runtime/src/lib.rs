//! The container runtime: images, WebAssembly containers and Linux containers behind one CRI socket.
//!
//! ```text
//!   kubelet ──── CRI ────► cri_runtime ─► pods ─┬─► supervisor ─► worker (a process with runtime_wasm)
//!                                               ├─► runtime_oci  (processes)
//!                          cri_images ──────────┼─► images      (store, compiler)
//!   agent, CLI ──────────► ipc ─────────────────┼─► cni         (Pod IPs, links)
//!                                               └─► records     (on-disk state)
//! ```
//!
//! As in CRI, a sandbox holds a Pod's IP and whatever its containers share. A container's image decides whether it runs
//! as WebAssembly or as Linux processes (`workload`). This process has the node's privileges, and runs no guest code.
//!
//! **Guarantees.** A sandbox keeps its IP until it is stopped, even across a restart of the runtime. Linux containers
//! survive a restart too. Workers exit with their runtime. The next one resumes HTTP containers, and reports other Wasm containers as
//! exited, so that the kubelet restarts them. A container that was never started is discarded. No on-disk state outlives its sandbox.
//! Unsupported settings are rejected with the name of the Pod field (`validation`), never ignored.
//!
//! Restarts, probes and volumes are the kubelet's job. Services and DNS belong to `kube-proxy` and `dns`.

mod cdi;
mod cri_images;
mod cri_runtime;
mod deferred_files;
mod events;
mod handover;
mod http_options;
mod ipc;
mod nvidia;
mod opaque;
mod pods;
mod records;
mod sealed_configs;
mod service;
mod spec;
mod state_dir;
mod supervisor;
#[cfg(test)]
mod tests;
mod validation;
mod worker;
mod workload;
mod writable_layers;

pub use cni::plugins::Plugins;
pub use handover::take_over;
pub use pods::{NetworkConfig, TeardownError, mount_dirs, stored_blocks, teardown};
pub use runtime_oci::{
    CgroupError, ShimError, cdi::SPEC_DIRS as CDI_SPEC_DIRS, cgroup_in_use, check_cgroups, check_syscalls,
    missing_kernel_options, run_zygote as run_shim_zygote,
};
pub use runtime_wasm::{
    HostLimits, LoadError, MAX_MAP_COUNT_DEFAULT, PoolSize, PoolSizeError, check_exports, unsupported_imports,
};
pub use service::{Config, Error, Runtime};
pub use state_dir::discard_pod_ips;
pub use validation::RUNTIME_HANDLERS;
pub use wasm_linker::check_types;
pub use worker::{WorkerError, run_worker};
pub use writable_layers::WRITTEN_FILES_DIR;
