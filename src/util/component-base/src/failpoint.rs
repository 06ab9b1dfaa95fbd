//! Panics and substitute executables that end-to-end tests inject into a debug build. Release builds contain none of this.
//!
//! A test starts the process with [`DIRECTORY_VARIABLE`] set, and arms a failpoint by creating a file with its name in
//! that directory. The failpoint deletes the file, so it fires once, even if the process restarts.

use std::{env, fs, path::PathBuf, sync::LazyLock};

/// The environment variable that names the directory of armed failpoints.
pub const DIRECTORY_VARIABLE: &str = "CORACLE_FAILPOINT_DIR";

static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from));

/// Panics if a test has armed the failpoint `name`.
#[inline]
pub fn check(name: &str) {
    if cfg!(debug_assertions)
        && DIRECTORY.as_ref().is_some_and(|directory| fs::remove_file(directory.join(name)).is_ok())
    {
        panic!("failpoint {name}");
    }
}

/// Returns the executable that a test has substituted for the child process `name`. Its file is not deleted.
pub fn executable(name: &str) -> Option<PathBuf> {
    if cfg!(debug_assertions) { Some(DIRECTORY.as_ref()?.join(name)).filter(|path| path.exists()) } else { None }
}
