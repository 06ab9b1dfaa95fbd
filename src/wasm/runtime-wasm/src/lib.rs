//! Runs WebAssembly containers with wasmtime.
//!
//! ```text
//!   WasmRuntime ── create(ContainerSpec) ──► Container ── start, stop, stats, exec
//!       ├ one pooling engine and epoch ticker    ├ command: one instance for the container's lifetime
//!       ├ a loader that links each program once  └ HTTP: a listener, and an instance per request
//!       └ two low-priority tokio runtimes
//! ```
//!
//! The command, HTTP and `events` (messages and cron) are the implementations of `trigger::Trigger`. `invocation` has the admission, metrics and failure
//! handling for any trigger that calls a guest once per event.
//!
//! WASI preview 1, 0.2 and 0.3 guests share the same limits, network and file system:
//!
//! - **CPU.** A guest yields at every epoch tick, so it holds no thread, and is throttled to `limits.cpu` (`cpu`).
//! - **Fairness.** CPU time, instance slots and file descriptors are divided by Pod (`fairness`).
//! - **Memory.** All instances of a container, and the host resources that they hold, share `limits.memory` (`memory`).
//! - **Disk.** Space is reserved from the container's quota before each write (`filesystem::quota`).
//! - **Devices.** A guest can open only the character devices that its container was given (`filesystem::devices`).
//! - **Network.** A guest is confined to its Pod IP and uses the Pod's DNS configuration (`network`).
//!
//! The `images` crate compiles programs, `wasm-capabilities` implements the host interfaces beyond WASI, and `runtime`
//! keeps the state that survives a restart.

mod blocking_cpu;
mod capability_host;
mod capacity;
mod code_cache;
mod command;
mod compat;
mod container;
mod cpu;
mod denied_imports;
mod engine;
mod environment;
mod epoch;
mod error;
mod events;
mod exec;
mod executors;
mod exit;
mod fairness;
mod filesystem;
mod guest;
mod host_resources;
mod http;
mod instance;
mod interfaces;
mod invocation;
mod linker;
mod listener;
mod loader;
mod machine_code;
mod memory;
mod network;
mod pool_size;
mod resident_code;
mod runtime;
mod schema_gate;
mod service_env;
mod slice_clock;
mod spec;
mod spin_config;
mod stdio;
mod throttling;
mod time_slice;
mod tracer;
mod trigger;

pub use self::{
    capacity::EngineUsage,
    container::{Container, Stats},
    error::{LoadError, RuntimeError, SpinComponentError},
    exec::{ExecError, ExecOutput},
    exit::{Exit, ExitStatus},
    filesystem::{
        Mount, MountError,
        devices::{Device, DeviceError, SerialError},
    },
    interfaces::{check_exports, unsupported_imports},
    invocation::{FailureReason, HttpStats, LatencyBucket},
    linker::check_types,
    listener::SharedNamespace,
    network::{DnsConfig, NetworkNamespace},
    pool_size::{HostLimits, MAX_MAP_COUNT_DEFAULT, PoolSize, PoolSizeError, max_map_count},
    runtime::{Config, WasmRuntime},
    spec::{ContainerSpec, Entrypoint, HttpOptions, Limits, PodInfo},
    stdio::AttachError,
    throttling::Throttling,
};
