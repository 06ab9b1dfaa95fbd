//! Confines the processes that handle untrusted code: Wasm workers and the compiler.
//!
//! A process confines itself after exec, while it has one thread and before it reads untrusted input.
//!
//! ```text
//!   runtime                                  worker
//!   spawn(command) ────────────────────────► Worker::apply
//!   MountView::open(pid) ◄───── Layers ───── reports, then starts its threads
//!   MountView::attach(path) ───────────────► opens the same path
//! ```
//!
//! A layer that the kernel lacks or denies is skipped, and [`Layers`] reports that. Any other failure is an error, after which the
//! process must exit.

mod bind;
mod capabilities;
mod compiler;
mod descriptors;
mod error;
mod layers;
mod mount_view;
mod root;
mod rootless;
mod seccomp;
mod spawn;
#[cfg(test)]
mod tests;
mod worker;

pub use compiler::confine_compiler;
pub use error::Error;
pub use layers::{Layers, has_mount_namespaces};
pub use mount_view::{Access, Attachment, MountView};
pub use rootless::{PathRules, has_landlock};
pub use spawn::spawn;
pub use worker::Worker;
