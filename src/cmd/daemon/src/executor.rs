//! The tokio runtimes of the process.

use std::sync::{Mutex, PoisonError};

use client::CliError;
use tokio::runtime::{Builder, Handle, Runtime};

/// Runs a subcommand's future on a new tokio runtime.
pub fn block_on<T, E: From<CliError>>(future: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    install_crypto_provider();
    let runtime = start_runtime(&mut Builder::new_multi_thread())?;

    // This thread is no worker, so it has no park hook. It purges instead, or the pages that it used at startup would
    // stay resident.
    let result = runtime.block_on(async {
        tokio::select! {
            result = Box::pin(future) => result,
            never = crate::allocator::purge_periodically() => match never {},
        }
    });
    // Do not wait for blocking tasks, such as a pending read.
    runtime.shutdown_background();
    result
}

/// rustls needs a default provider when more than one is compiled in.
pub fn install_crypto_provider() {
    // This fails if it has been called before.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Returns the runtime that is reserved for Raft, which lasts as long as the process.
pub fn raft_runtime() -> Result<Handle, CliError> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

    let mut slot = RUNTIME.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime = match slot.take() {
        Some(runtime) => runtime,
        // One thread can send heartbeats while the other encodes a large entry.
        None => start_runtime(Builder::new_multi_thread().worker_threads(2).thread_name("raft"))?,
    };
    Ok(slot.insert(runtime).handle().clone())
}

fn start_runtime(builder: &mut Builder) -> Result<Runtime, CliError> {
    let runtime = builder.enable_all().on_thread_park(crate::allocator::collect_thread).build();
    runtime.map_err(|source| CliError::System { action: "start the async runtime", source })
}
