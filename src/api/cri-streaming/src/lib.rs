//! Exec, attach and port-forward between clients and containers, over SPDY and WebSocket.
//!
//! ```text
//!   client ──► API server ──► kubelet ── Exec, Attach, PortForward ──► runtime
//!                               │   ◄────────── a single-use URL ────────┘ │
//!                               └───── proxy ───── SPDY, WebSocket ──► StreamingServer ──► StreamingRuntime
//! ```
//!
//! The kubelet requests a URL over CRI and [proxies](proxy_command) the client's connection to it, so both sides
//! interoperate with other runtimes and kubelets. [`StreamingServer`] issues and serves those URLs for Coracle's
//! runtime, and delegates the work to a [`StreamingRuntime`].

#![forbid(unsafe_code)]

mod command;
mod frames;
#[cfg(test)]
mod fuzz;
mod headers;
mod mux;
mod port_forward;
mod proxy;
mod server;
mod spdy;
#[cfg(test)]
mod tests;
mod upgrade;
mod websocket;

pub use command::{Input, Output, StreamOptions, Streams, TerminalSize, TerminalSizes};
pub use proxy::{proxy_command, proxy_port_forward};
pub use server::{StreamingRuntime, StreamingServer};
