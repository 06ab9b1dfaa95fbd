//! Ahead-of-time compilation of Wasm binaries to machine code.
//!
//! Compilation takes 0.1 to 30 s of CPU and a lot of memory, and it feeds untrusted input to an optimising compiler. It
//! therefore runs in a child process (`coracle runtime compile`), whose files the cache then moves into place. The child
//! and the runtime that loads the code share [`engine_config`].
//!
//! A node looks for the code of a binary in this order:
//!
//! 1. Its own cache (`cache`, `code_file`).
//! 2. For a large binary, a server, which compiles it once for all nodes of one target (`remote`, `service`).
//! 3. Its own compiler (`job`), which skips the modules that the binary shares with earlier ones (`split`).

mod cache;
mod child;
mod code_file;
mod error;
#[cfg(test)]
mod fuzz;
mod job;
pub(crate) mod remote;
mod service;
mod split;
mod target;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use self::job::Job;
pub(crate) use self::{
    cache::CodeCache,
    child::{child_main, run_child},
    target::Target,
};
pub use self::{
    code_file::Split,
    error::CompileError,
    remote::SERVICE_PATH,
    service::{CompileService, ServiceConfig},
    target::{MEMORY_RESERVATION_MAX, engine_config},
};

/// Binaries from this size take seconds to compile, which is worth a request to a server.
pub(crate) const LARGE_BINARY_BYTES: u64 = 1 << 20;
/// An estimate. The ratio is between 1.8 and 3.5 for programs in Rust, Go, JavaScript and Python.
pub(crate) const CODE_BYTES_PER_WASM_BYTE: u64 = 3;

/// Where compilation and composition run.
#[derive(Debug, Clone)]
pub enum Compiler {
    /// In a child process, which runs the `coracle` binary at this path.
    Child(PathBuf),
    /// On a blocking thread of this process. For tests and one-shot tools.
    InProcess,
}

impl Compiler {
    async fn compile(&self, job: Job) -> Result<(), CompileError> {
        match self {
            Self::Child(program) => {
                let arguments = job.arguments();
                run_child(program, &Vec::from_iter(arguments.iter().map(AsRef::as_ref)), &[]).await.map(drop)
            }
            Self::InProcess => tokio::task::spawn_blocking(move || job.run()).await?,
        }
    }
}

/// Entry point of the compiler child. Without `cpu_features`, it compiles for this host. `caches` are the directories in which the code of
/// shared modules may be. Prints errors to stderr and returns the exit code.
pub fn compile_main(
    input: PathBuf,
    output: PathBuf,
    memory_reservation: u64,
    cpu_features: Option<&str>,
    caches: Vec<PathBuf>,
) -> i32 {
    child_main(|| {
        let target = match cpu_features {
            Some(list) => Target::with_features(memory_reservation, list),
            None => Target::host(memory_reservation)?,
        };
        Job { input, output, target, caches }.run()
    })
}
