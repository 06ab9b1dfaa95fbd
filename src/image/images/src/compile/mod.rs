//! Ahead-of-time compilation of Wasm binaries to machine code.
//!
//! Compilation takes 0.1 to 30 s of CPU and a lot of memory, and it feeds untrusted input to an optimising compiler. It
//! therefore runs in confined child processes (`coracle runtime compile`), whose files the cache then moves into place. They
//! and the runtime that loads the code share the engine settings of `wasm-compiler`, whose [`Backend`] the caller supplies.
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
mod task;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use wasm_binary::backend::{Backend, Target};

use self::task::Task;
pub(crate) use self::{
    cache::{CodeCache, FileVersion},
    child::{child_main, run_child},
    code_file::{checksum, modules_dir},
};
pub use self::{
    code_file::Split,
    error::CompileError,
    remote::SERVICE_PATH,
    service::{CompileService, ServiceConfig},
    task::Step,
};

/// The revision of the format of code files, and of how components are split. It is part of the engine key.
const CACHE_FORMAT: u32 = 1;
/// Binaries from this size take seconds to compile, which is worth a request to a server.
pub(crate) const LARGE_BINARY_BYTES: u64 = 1 << 20;
/// An estimate. The ratio is between 1.8 and 3.5 for programs in Rust, Go, JavaScript and Python.
pub(crate) const CODE_BYTES_PER_WASM_BYTE: u64 = 3;

/// The code generator, and where compilation and composition run.
#[derive(Debug, Clone)]
pub struct Compiler {
    /// The code generator. The child must have the same one.
    pub backend: &'static dyn Backend,
    /// The `coracle` binary to run as a child process. `None` uses a blocking thread of this process, for tests.
    pub child: Option<PathBuf>,
}

impl Compiler {
    async fn run(&self, task: Task) -> Result<(), CompileError> {
        let backend = self.backend;
        match &self.child {
            Some(program) => {
                let arguments = task.arguments();
                run_child(program, &Vec::from_iter(arguments.iter().map(AsRef::as_ref)), &[]).await.map(drop)
            }
            None => tokio::task::spawn_blocking(move || task.open()?.run(backend)).await?,
        }
    }
}

/// Entry point of the compiler child. Without `cpu_features`, it compiles for this host. Prints errors to stderr and returns the exit code.
pub fn compile_main(
    backend: &dyn Backend,
    step: Step,
    input: PathBuf,
    output: PathBuf,
    memory_reservation: u64,
    cpu_features: Option<&str>,
) -> i32 {
    let open = || {
        let target = match cpu_features {
            Some(list) => Target::with_features(memory_reservation, list),
            None => backend.host_target(memory_reservation)?,
        };
        Task { step, input, output, target }.open()
    };
    child_main(open, |task| task.run(backend))
}
