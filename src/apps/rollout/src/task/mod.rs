//! Tasks: commands that run once, with an app's image, secrets and data.

pub mod job;
pub mod release;
