//! The files of Spin applications: those that a `spin.toml` selects, and those that registry layers carry.

mod app_dir;
mod compose;
#[cfg(target_os = "linux")]
mod compose_child;
mod error;
mod remote;
#[cfg(target_os = "linux")]
mod roots;

use std::{io, path::Path, thread};

use spin_app::Component;

use crate::image_root::read_format;

pub use app_dir::AppDir;
pub use compose::compose;
#[cfg(target_os = "linux")]
pub use compose_child::compose_main;
pub use error::{ContentError, SpinError};
pub use remote::{RemoteSources, user_cache_dir};
#[cfg(target_os = "linux")]
pub use roots::{LayerContent, RootWriter};

/// The manifest's file name.
pub const MANIFEST: &str = "spin.toml";
/// Maximum size of a locked application. It lists every file.
pub const LOCKED_BYTES_MAX: u64 = 32 << 20;

/// Checks that the file `binary` is WebAssembly.
pub fn check_format(component: &Component, binary: &Path) -> Result<(), SpinError> {
    let problem = match read_format(binary) {
        Ok(Some(_)) => return Ok(()),
        Ok(None) => ContentError::SourceNotWasm,
        Err(error) => ContentError::SourceUnreadable(error),
    };
    Err(SpinError::content(component)(problem))
}

/// Runs `future` on a thread of its own, because the caller may be blocking a tokio runtime.
fn on_own_thread<T: Send>(future: impl Future<Output = T> + Send) -> io::Result<T> {
    let complete = || Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future));
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, complete)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
