//! The API server's behaviour at the HTTP level: proxying, admission, pagination, decoding and content negotiation.

mod admission;
pub mod client;
mod manifests;
mod mock;
mod policies;
mod protobuf;
mod proxy;
mod requests;
