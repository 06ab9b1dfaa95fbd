//! Filesystem helpers: atomic private files, path resolution confined to a directory, PID files and disk usage.

pub mod confined_dir;
mod disk_usage;
pub mod files;
pub mod pid_file;

pub use disk_usage::DiskUsage;
