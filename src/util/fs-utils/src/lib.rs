//! Filesystem helpers: atomic private files, confined path resolution, PID files, text decoding, `.env` files and disk space.

// Some items serve only the Linux modules.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

#[cfg(target_os = "linux")]
pub mod confined_dir;
pub mod data_dir;
pub mod disk_budget;
mod disk_usage;
pub mod env_file;
pub mod files;
pub mod filesystem;
pub mod mirror;
pub mod path;
pub mod pid_file;
pub mod repairs;
#[cfg(target_os = "linux")]
pub mod sqlite_locks;
pub mod state_files;
pub mod text;
#[cfg(target_os = "linux")]
pub mod untrusted;
#[cfg(target_os = "linux")]
pub mod watch;

pub use disk_usage::DiskUsage;
pub use files::ignore_not_found;
