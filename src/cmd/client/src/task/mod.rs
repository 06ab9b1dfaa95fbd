//! Tasks: commands that run once, with an app's image, secrets and data.

mod attach;
mod command;
pub mod job;
pub mod release;

pub use self::command::Task;
