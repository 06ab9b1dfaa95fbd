//! Runs WebAssembly containers with wasmtime.
//!
//! ```text
//!   WasmRuntime ── create(ContainerSpec) ──► Container ── start, stop, stats, exec
//!       ├ one pooling engine and epoch ticker    ├ command: one instance for the container's lifetime
//!       ├ a loader that links each program once  └ HTTP: a listener, and an instance per request
//!       └ two low-priority tokio runtimes
//! ```
//!
//! A command, HTTP, and messages and cron are the implementations of `trigger::Trigger`. `trigger::invocation` has the
//! admission, metrics and failure handling for any trigger that calls a guest once per event.
//!
//! WASI preview 1, 0.2 and 0.3 guests share the same limits, network and file system:
//!
//! - **CPU.** A guest yields at every epoch tick, so it holds no thread, and is throttled to `limits.cpu` (`cpu`).
//! - **Fairness.** CPU time, instance slots and file descriptors are divided by Pod (`fairness`).
//! - **Memory.** All instances of a container, and the host resources that they hold, share `limits.memory`. All containers share
//!   the node's available memory (`memory`).
//! - **Disk.** Space is reserved from the container's quota before each write (`filesystem::shadows`).
//! - **Devices.** A guest can open only the character devices that its container was given (`filesystem::devices`).
//! - **Network.** A guest is confined to its Pod IP and uses the Pod's DNS configuration (`network`).
//!
//! The `images` crate compiles programs, `wasm-linker` links them, `wasm-capabilities` implements the host interfaces
//! beyond WASI, and the `runtime` crate keeps the state that survives a restart. It runs this crate in confined worker processes. A
//! worker is in the network namespace of its Pods and sees only the paths in their specs. Anything else takes a [`Supervisor`].

mod container;
mod cpu;
mod error;
mod fairness;
mod filesystem;
mod http;
mod instance;
pub mod linking;
mod loader;
mod memory;
mod network;
mod runtime;
pub mod standalone;
mod stdio;
mod supervisor;
mod trigger;

pub use self::{
    container::{
        Container, Stats,
        exec::ExecError,
        exit::{Exit, ExitStatus},
        spec::{ContainerSpec, Entrypoint, HttpOptions, Limits, PodInfo},
    },
    cpu::throttling::Throttling,
    error::{LoadError, RuntimeError, SpinComponentError},
    filesystem::{
        Mount, MountError,
        devices::{Device, DeviceError, SerialError},
    },
    http::{listener::SharedNamespace, live::LiveStats},
    linking::interfaces::{check_exports, unsupported_imports},
    network::{CA_BUNDLES, DnsConfig, NetworkNamespace},
    runtime::{
        Config, WasmRuntime,
        capacity::EngineUsage,
        pool_size::{HostLimits, MAX_MAP_COUNT_DEFAULT, PoolSize, PoolSizeError, max_map_count},
    },
    stdio::AttachError,
    supervisor::{DeviceNode, Supervisor},
    trigger::invocation::{DeadLetterStats, FailureReason, HttpStats, LatencyBucket},
};
