//! Ahead-of-time compilation of Wasm binaries to machine code.
//!
//! Compilation takes 0.1 to 10 s of CPU and a lot of memory, and it feeds untrusted input to an optimising compiler. It
//! therefore runs in a child process (`coracle runtime compile INPUT OUTPUT BYTES`) with the lowest CPU priority and the
//! highest OOM score. The child writes a file that the store then moves into place. The child and the runtime that
//! loads the code share [`engine_config`].

use std::{
    ffi::OsStr,
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Write},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use tokio::{io::AsyncWriteExt, process::Command};
use wasmtime::{Config, Engine, WasmBacktraceDetails};

use crate::layout::{Format, detect_format};

/// The address space per linear memory at which code needs no bounds checks.
pub const MEMORY_RESERVATION_MAX: u64 = 4 << 30;
/// The largest known guest (Python, 18 MB) takes 9 s on an idle core. The margin is for busy nodes.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(300);
const MESSAGE_BYTES_MAX: usize = 2000;
/// The child's exit code when the input is not valid WebAssembly.
const EXIT_INVALID: i32 = 65;

/// Where compilation and composition run.
#[derive(Debug, Clone)]
pub enum Compiler {
    /// In a child process, which runs the `coracle` binary at this path.
    Child(PathBuf),
    /// On a blocking thread of this process. For tests and one-shot tools.
    InProcess,
}

/// A compilation failure.
#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    /// The input is not valid WebAssembly. The diagnostic is text, because the child reports it on stderr.
    #[error("{0}")]
    Invalid(String),
    /// Wasmtime rejected the engine's configuration.
    #[error("engine: {0:#}")]
    Engine(wasmtime::Error),
    /// The compiler cannot be started, or cannot access its input or output.
    #[error("failed to {action} {path}: {source}")]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The path that was operated on.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The child's exit status or stderr cannot be read.
    #[error("failed to wait for the compiler: {0}")]
    Wait(#[source] io::Error),
    /// The child did not finish in time.
    #[error("the compiler timed out after {} s", COMPILE_TIMEOUT.as_secs())]
    Timeout,
    /// The child failed for another reason than invalid input.
    #[error("the compiler exited with code {code}: {stderr}")]
    Exited {
        /// The exit code.
        code: i32,
        /// The start of its error output.
        stderr: String,
    },
    /// The child was killed by a signal, for example by the OOM killer or after a crash.
    #[error("the compiler was killed ({status}): {stderr}")]
    Killed {
        /// The status, which names the signal.
        status: ExitStatus,
        /// The start of its error output.
        stderr: String,
    },
    /// The in-process compiler panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl CompileError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

impl Compiler {
    pub(crate) async fn compile(
        &self,
        input: &Path,
        output: &Path,
        memory_reservation: u64,
    ) -> Result<(), CompileError> {
        match self {
            Self::Child(program) => {
                let memory_reservation = memory_reservation.to_string();
                let arguments =
                    ["compile".as_ref(), input.as_os_str(), output.as_os_str(), memory_reservation.as_ref()];
                run_child(program, &arguments, &[]).await.map(drop)
            }
            Self::InProcess => {
                let input = input.to_owned();
                let output = output.to_owned();
                tokio::task::spawn_blocking(move || compile_file(&input, &output, memory_reservation)).await?
            }
        }
    }
}

/// Runs a subcommand of `coracle runtime` that handles untrusted binaries, and returns its stdout.
pub(crate) async fn run_child(program: &Path, arguments: &[&OsStr], stdin: &[u8]) -> Result<Vec<u8>, CompileError> {
    let mut child = Command::new(program)
        .arg("runtime")
        .args(arguments)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(CompileError::io("start", program))?;

    let mut pipe = child.stdin.take().expect("stdin is piped");
    let write = async move {
        // If the child exits early, its status has the cause.
        let _ = pipe.write_all(stdin).await;
    };
    let finish = async { tokio::join!(write, child.wait_with_output()).1 };
    let result = tokio::time::timeout(COMPILE_TIMEOUT, finish)
        .await
        .map_err(|_| CompileError::Timeout)?
        .map_err(CompileError::Wait)?;

    let stderr =
        String::from_utf8_lossy(&result.stderr[..result.stderr.len().min(MESSAGE_BYTES_MAX)]).trim().to_owned();
    match result.status.code() {
        Some(0) => Ok(result.stdout),
        Some(EXIT_INVALID) => Err(CompileError::Invalid(stderr)),
        Some(code) => Err(CompileError::Exited { code, stderr }),
        None => Err(CompileError::Killed { status: result.status, stderr }),
    }
}

/// Entry point of the compiler child. Prints errors to stderr and returns the exit code.
pub fn compile_main(input: &Path, output: &Path, memory_reservation: u64) -> i32 {
    child_main(|| compile_file(input, output, memory_reservation))
}

/// The other side of [`run_child`].
pub(crate) fn child_main(work: impl FnOnce() -> Result<(), CompileError>) -> i32 {
    // Best effort: if either fails, other workloads merely run slower.
    let _ = rustix::process::nice(19);
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    match work() {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            if matches!(error, CompileError::Invalid(_)) { EXIT_INVALID } else { 1 }
        }
    }
}

fn compile_file(input: &Path, output: &Path, memory_reservation: u64) -> Result<(), CompileError> {
    let program = fs::read(input).map_err(CompileError::io("read", input))?;
    let engine = Engine::new(&engine_config(memory_reservation)).map_err(CompileError::Engine)?;
    let invalid = |error: wasmtime::Error| CompileError::Invalid(format!("{error:#}"));
    let program = wasm_compat::upgrade(&program).map_err(|error| CompileError::Invalid(error.to_string()))?;
    let code = match detect_format(&program) {
        Some(Format::Module) => engine.precompile_module(&program).map_err(invalid)?,
        Some(Format::Component) => engine.precompile_component(&program).map_err(invalid)?,
        None => return Err(CompileError::Invalid("missing WebAssembly header".to_owned())),
    };

    File::create(output)
        .and_then(|mut file| {
            file.write_all(&code)?;
            file.sync_all()
        })
        .map_err(CompileError::io("write", output))
}

/// Returns the wasmtime configuration shared by the compiler and the runtime, for linear memories of up to
/// `memory_reservation` bytes.
///
/// Every setting that affects generated code belongs here. The runtime adds only the instance allocation strategy.
///
/// The enabled proposals are the defaults of `wasmtime run`: WebAssembly 3.0, atomics and the async component model.
/// Shared memories stay disabled, as they are there: their growth bypasses the store's memory limit.
pub fn engine_config(memory_reservation: u64) -> Config {
    let mut config = Config::new();
    // `runtime-wasm` uses epochs to preempt and stop guests.
    config.epoch_interruption(true);
    // These default to off without their Cargo features. Naming them turns a dropped feature into a build error.
    config.wasm_threads(true).wasm_exceptions(true).wasm_component_model_async(true).parallel_compilation(true);
    // Backtraces use frame pointers. libgcc aborts if a thread unregisters unwind tables while the process exits.
    config.native_unwind_info(false);
    // A guest's DWARF stays in the file, and is read only when it traps.
    config.wasm_backtrace_details(WasmBacktraceDetails::Enable);

    if memory_reservation < MEMORY_RESERVATION_MAX {
        // A memory that never moves is checked against a constant, instead of a bound that each access must load.
        config.memory_reservation(memory_reservation).memory_may_move(false);
    }
    config
}

/// Returns the cache key for compiled code. It covers the wasmtime version, its settings, the CPU features and the ABI adapters.
pub(crate) fn engine_key(memory_reservation: u64) -> Result<String, CompileError> {
    let engine = Engine::new(&engine_config(memory_reservation)).map_err(CompileError::Engine)?;
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    wasm_compat::REVISION.hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_module_compiles_and_invalid_one_fails() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let input = dir.path().join("in");
        let output = dir.path().join("out");
        fs::write(&input, b"\0asm\x01\0\0\0").expect("write succeeds");
        assert_eq!(compile_main(&input, &output, MEMORY_RESERVATION_MAX), 0);
        assert!(Engine::detect_precompiled_file(&output).expect("readable").is_some());
        fs::write(&input, b"\0asm\x01\0\0\0\xff\xff").expect("write succeeds");
        assert_eq!(compile_main(&input, &output, MEMORY_RESERVATION_MAX), EXIT_INVALID);
        let error = compile_file(&input, &output, MEMORY_RESERVATION_MAX).expect_err("broken");
        assert!(matches!(&error, CompileError::Invalid(_)), "{error}");
    }

    #[test]
    fn default_proposals_of_wasmtime_compile() {
        let engine = Engine::new(&engine_config(MEMORY_RESERVATION_MAX)).expect("an engine");
        for (proposal, text) in [
            ("atomics", "(module (memory 1) (func (drop (i32.atomic.load (i32.const 0)))))"),
            ("exceptions", "(module (tag) (func (try_table (catch_all 0) (throw 0))))"),
            ("gc", "(module (type (struct (field i32))) (func (drop (struct.new_default 0))))"),
            ("memory64 and multi-memory", "(module (memory i64 1) (memory 1))"),
            ("tail calls", "(module (func (return_call 0)))"),
            ("relaxed SIMD", "(module (func (param v128) (drop (i32x4.relaxed_trunc_f32x4_s (local.get 0)))))"),
        ] {
            engine.precompile_module(&wat::parse_str(text).expect(proposal)).expect(proposal);
        }

        let streams = wat::parse_str("(component (type (stream u8)) (type (future)))").expect("valid text");
        engine.precompile_component(&streams).expect("the async component model");
    }

    #[test]
    fn engine_key_is_stable_and_covers_the_memory_reservation() {
        let key = |memory_reservation| engine_key(memory_reservation).expect("a key");
        assert_eq!(key(MEMORY_RESERVATION_MAX), key(MEMORY_RESERVATION_MAX));
        assert_ne!(key(MEMORY_RESERVATION_MAX), key(512 << 20));
        assert_ne!(key(256 << 20), key(512 << 20));
    }
}
