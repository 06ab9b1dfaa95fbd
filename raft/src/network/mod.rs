//! The peer protocol.
//!
//! A member keeps two connections to each peer, dialled on first use, and serves the connections that peers dial. Only
//! the dialling side sends requests. Concurrent requests share a connection and are distinguished by request ID.
//!
//! ```text
//!  connect             the transport: mutual TLS over TCP, or in-memory streams in tests
//!  frame               length, kind, request ID, body
//!  handshake           exchanges member and cluster IDs, and rejects invalid peers
//!  message             frame bodies
//!  connection          an outbound connection: multiplexes requests and detects a dead peer
//!  peer                the two connections to a peer: control (votes, heartbeats, reads) and bulk
//!  client              openraft's network traits; `pipeline` streams appends and matches their responses
//!  server              serves an inbound connection
//!  heartbeat           responds to heartbeats while the disk is busy
//!  snapshot            sends a snapshot on a dedicated connection; `snapshot_cache` keeps it for retries
//!  snapshot_receiver   receives and verifies a snapshot
//! ```
//!
//! A heartbeat never waits behind an append batch, a snapshot or a sync. A connection is closed after two seconds of
//! inactivity with a response pending, which detects a half-open connection long before TCP does.

mod client;
mod connect;
mod connection;
mod frame;
mod handshake;
mod heartbeat;
mod message;
mod peer;
mod pipeline;
mod server;
mod snapshot;
mod snapshot_cache;
mod snapshot_receiver;

pub(crate) use self::{
    client::Network,
    connection::CallError,
    handshake::{Identity, LocalNode, LogEnd},
    message::{Response, json, kind},
    peer::{Channel, Peer, Peers},
    server::serve,
    snapshot::{SendError, send as send_snapshot},
    snapshot_cache::SnapshotCache,
    snapshot_receiver::{SnapshotReceiver, clear_incoming_dir},
};
pub use self::{
    connect::{Connect, NoPeers, PeerStream},
    handshake::{PeerError, RejectReason},
};
