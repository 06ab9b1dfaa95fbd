//! The transport between the agent, the runtime and workers: frames with file descriptors, over Unix stream sockets.
//!
//! [`rpc`](crate::rpc) sends protobuf in its frames, because its peers can be of different releases. The runtime and its workers run
//! one binary, and send JSON.
//!
//! Concurrent calls share a connection through a [`queue`] for their frames and [`PendingCalls`] for their responses.

pub mod frame;
mod pending;
mod queue;
mod socket;
#[cfg(test)]
mod tests;

pub use self::{
    frame::{Frame, FrameReader, Limits},
    pending::PendingCalls,
    queue::{Outbox, Sender, queue},
    socket::{Socket, pair, send_blocking, send_now},
};
