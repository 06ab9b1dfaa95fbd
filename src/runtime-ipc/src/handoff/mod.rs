//! Passing an accepted connection to another process as a file descriptor.
//!
//! kube-proxy accepts a connection and picks a Pod. If that is a Wasm Pod on this node, the proxy sends the descriptor
//! to the runtime, which serves the connection directly. No bytes are copied through the proxy.
//!
//! ```text
//!   kube-proxy                                 runtime
//!   HandoffClient ── [id, pod ip:port] + fd ─► HandoffListener
//!                 ◄─ [id, accepted | rejected: reason] ──
//! ```
//!
//! The socket preserves message boundaries (`SOCK_SEQPACKET`), so a descriptor cannot be attributed to the wrong
//! message. Any number of handoffs may be in flight on one socket, and responses arrive in any order.
//!
//! **Guarantee.** If the runtime rejects a handoff or exits before responding, the caller keeps the unread connection
//! and can proxy it instead.
//!
//! **Precondition.** Nothing has been read from or written to the connection, and it is not registered with the
//! sender's event loop.

mod client;
mod listener;
mod message;

pub use client::{HandoffClient, HandoffError};
pub use listener::HandoffListener;
