//! Streams between clients and containers: exec, attach and port-forward.
//!
//! ```text
//!   client ──► API server ──► kubelet ── Exec, Attach, PortForward ──► runtime
//!                               │   ◄────────── a URL, good once ────────┘ │
//!                               └──── pass_on ──── SPDY, WebSocket ──► StreamingServer ──► Host
//! ```
//!
//! The kubelet asks by CRI for an address and [passes](pass_command) its client's connection on to it, so that any runtime
//! will do, and any kubelet. A [`StreamingServer`] gives out the addresses of this runtime, and lets a [`Host`] do what was
//! asked for.

mod command;
mod forward;
mod frames;
mod headers;
mod pass_on;
mod pipes;
mod server;
mod spdy;
#[cfg(test)]
mod tests;
mod upgrade;
mod websocket;

pub use command::{Input, Output, Size, Sizes, Streams, Wanted};
pub use pass_on::{command as pass_command, port_forward as pass_port_forward};
pub use server::{Host, StreamingServer};
