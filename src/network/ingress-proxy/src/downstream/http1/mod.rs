//! The parts of an HTTP/1 server that hyper lacks: lenient request targets, interim responses and half-closed connections.
//!
//! They are implemented in [`ClientStream`], between hyper and the socket. It passes hyper one request at a time, and the next one
//! only after the response has been flushed. It therefore knows where each message starts, in both directions. [`Exchange`] connects
//! it to the request's handler.

mod exchange;
mod framing;
#[cfg(test)]
mod fuzz;
mod half_close;
mod output;
mod stream;
mod target;

pub use exchange::Exchange;
pub use stream::ClientStream;
pub use target::RawTarget;
