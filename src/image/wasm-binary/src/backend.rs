//! The interface of a code generator. The image store uses it, so that packaging an image does not need wasmtime.

use std::{fmt::Debug, path::Path};

/// The address space per linear memory at which code needs no bounds checks.
pub const MEMORY_RESERVATION_MAX: u64 = 4 << 30;

/// The properties in which nodes of one release and architecture differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The address space per linear memory, in bytes.
    pub memory_reservation: u64,
    /// Cranelift's ISA flags, such as `has_avx2`.
    pub cpu_features: Vec<String>,
}

impl Target {
    /// Returns the target of a comma-separated list of CPU features.
    pub fn with_features(memory_reservation: u64, list: &str) -> Self {
        Self { memory_reservation, cpu_features: list.split_terminator(',').map(str::to_owned).collect() }
    }
}

/// A failure of a [`Backend`].
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// The input is not valid WebAssembly.
    #[error("{0}")]
    Invalid(String),
    /// The engine rejected the target.
    #[error("engine: {0}")]
    Engine(String),
    /// The CPU has no code generator.
    #[error("unsupported host: {0}")]
    Host(&'static str),
}

/// Generates machine code. `wasm-compiler` implements it.
pub trait Backend: Debug + Send + Sync {
    /// Returns the target of this host's CPU.
    fn host_target(&self, memory_reservation: u64) -> Result<Target, BackendError>;

    /// Returns the name of a target's code in caches. It covers the engine's version and settings, the CPU features,
    /// [`REVISION`](crate::REVISION) and the caller's `cache_format`.
    fn engine_key(&self, target: &Target, cache_format: u32) -> Result<String, BackendError>;

    /// Compiles a core module.
    fn compile_module(&self, target: &Target, binary: &[u8]) -> Result<Vec<u8>, BackendError>;

    /// Compiles a component.
    fn compile_component(&self, target: &Target, binary: &[u8]) -> Result<Vec<u8>, BackendError>;

    /// Whether the file `code` starts with a result of [`Self::compile_component`].
    fn is_component(&self, code: &Path) -> bool;
}
