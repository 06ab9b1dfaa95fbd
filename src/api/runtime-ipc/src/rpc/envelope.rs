//! The payload of a frame: a batch of requests or responses. A frame's descriptors belong to its first request.

use std::io;

use bytes::Bytes;
use prost::Message;

use super::{CallError, Peer};
use crate::{
    protocol::{Call, Fault, Method, VERSION},
    transport::{Frame, frame},
};

#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    envelopes: Vec<Envelope>,
}

/// A [`Batch`] whose envelopes are merged into one, so that a flood of tiny ones allocates nothing.
#[derive(Clone, PartialEq, Message)]
struct Single {
    #[prost(message, required, tag = "1")]
    envelope: Envelope,
}

/// A request or a response.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Envelope {
    /// Chosen by the client, and unique among the pending calls of a connection.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Set in a request.
    #[prost(enumeration = "Method", tag = "2")]
    pub method: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub body: Bytes,
    /// Replaces the body of a response.
    #[prost(message, optional, tag = "4")]
    pub fault: Option<Fault>,
}

impl Envelope {
    pub fn request<C: Call>(id: u64, request: &C) -> Self {
        Self { id, method: C::METHOD.into(), body: request.encode_to_vec().into(), fault: None }
    }

    pub fn response(id: u64, result: Result<Bytes, Fault>) -> Self {
        match result {
            Ok(body) => Self { id, body, ..Self::default() },
            Err(fault) => Self { id, fault: Some(fault), ..Self::default() },
        }
    }

    pub fn into_response<C: Call>(self, peer: Peer) -> Result<C::Response, CallError> {
        match self.fault {
            Some(fault) => Err(fault.into()),
            None => C::Response::decode(self.body).map_err(|error| CallError::Exchange(peer, error.into())),
        }
    }
}

/// Returns a frame with `envelopes`.
pub(super) fn encode(envelopes: Vec<Envelope>) -> Vec<u8> {
    frame::encode(&Batch { envelopes }.encode_to_vec())
}

/// Decodes a payload whose version has been checked.
pub(super) fn decode(payload: Vec<u8>) -> io::Result<Vec<Envelope>> {
    Ok(Batch::decode(Bytes::from(payload))?.envelopes)
}

/// Decodes the payload of a client that is not trusted. Such a client has the version of the runtime that connected for it.
pub(super) fn decode_single(payload: Vec<u8>) -> io::Result<Envelope> {
    Ok(Single::decode(Bytes::from(payload))?.envelope)
}

/// Checks the version of a frame from `server`, and decodes it.
pub(super) fn decode_responses(frame: io::Result<Frame>, server: Peer) -> Result<Vec<Envelope>, CallError> {
    let failed = |error| CallError::Exchange(server, error);
    let frame = frame.map_err(failed)?;
    if frame.version != VERSION {
        return Err(CallError::Version(server, frame.version));
    }
    decode(frame.payload).map_err(failed)
}
