//! `coracle task`.

mod attach;
mod command;

pub use self::command::Task;
