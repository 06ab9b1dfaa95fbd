//! The tokio runtimes of the process.

use std::{
    io,
    sync::{Mutex, PoisonError},
};

use cli_base::CliError;
use tokio::runtime::{Builder, Handle, Runtime};

/// Runs a subcommand's future on a new tokio runtime.
pub fn block_on<T, E: From<CliError>>(future: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    crate::allocator::limit_fragmentation();
    install_crypto_provider();
    let runtime = start_runtime(&mut Builder::new_multi_thread()).map_err(start_error)?;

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
    let _ = net_utils::tls::crypto_provider().install_default();
}

/// Returns the runtime that is reserved for the Raft group of the cluster's store.
pub fn raft_runtime() -> Result<Handle, CliError> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

    // One thread can send heartbeats while the other encodes a large entry.
    get_or_start(&RUNTIME, "raft", 2).map_err(start_error)
}

/// Returns the runtime that is reserved for the Raft group of the guest store.
///
/// A write passes through a dozen of Raft's tasks, and tokio would wake a second thread for about every other one. Heartbeats do not
/// need that thread, because the guests' services bound the writes that they have in flight.
pub fn guest_raft_runtime() -> io::Result<Handle> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

    get_or_start(&RUNTIME, "guest-raft", 1)
}

/// Starts the runtime in `slot` on first use. It lasts as long as the process.
fn get_or_start(slot: &Mutex<Option<Runtime>>, name: &str, threads: usize) -> io::Result<Handle> {
    let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime = match slot.take() {
        Some(runtime) => runtime,
        None => start_runtime(Builder::new_multi_thread().worker_threads(threads).thread_name(name))?,
    };
    Ok(slot.insert(runtime).handle().clone())
}

fn start_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    builder.enable_all().on_thread_park(crate::allocator::collect_thread).build()
}

fn start_error(source: io::Error) -> CliError {
    CliError::System { action: "start the async runtime", source }
}
