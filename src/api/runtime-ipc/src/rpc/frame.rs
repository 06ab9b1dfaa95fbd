//! The wire format.
//!
//! ```text
//!   version: u16 | length: u32 | Batch
//! ```
//!
//! The header is big-endian, and must stay the same in all versions.

use std::io::{self, Read};

use bytes::{BufMut, Bytes};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{CallError, Peer};
use crate::protocol::{Call, Fault, Method, VERSION};

const HEADER_BYTES: usize = 6;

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

/// Returns a frame with this process's version.
pub(super) fn encode(envelopes: Vec<Envelope>) -> Vec<u8> {
    let batch = Batch { envelopes };
    let length = batch.encoded_len();

    let mut frame = Vec::with_capacity(HEADER_BYTES + length);
    frame.put_u16(VERSION);
    // The receiver rejects a saturated length.
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    batch.encode(&mut frame).expect("a vector grows as needed");
    frame
}

/// The header of a received frame whose length is within the limit.
pub(super) struct Header {
    version: u16,
    pub length: usize,
}

impl Header {
    /// Reads a header on a connection to or from `server`'s socket. Not cancel-safe.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin), server: Peer) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        Self::parse(header, server)
    }

    pub async fn read_payload(self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
        let mut frame = self.allocate();
        stream.read_exact(&mut frame.payload).await?;
        Ok(frame)
    }

    fn parse([high, low, length @ ..]: [u8; HEADER_BYTES], server: Peer) -> io::Result<Self> {
        let length = u32::from_be_bytes(length) as usize;
        let limit = server.frame_bytes_max();
        if length > limit {
            return Err(io::Error::other(format!("the message has {length} bytes, the limit is {limit}")));
        }
        Ok(Self { version: u16::from_be_bytes([high, low]), length })
    }

    fn allocate(self) -> Frame {
        Frame { version: self.version, payload: vec![0; self.length] }
    }
}

/// A received frame of any version.
pub(super) struct Frame {
    pub version: u16,
    payload: Vec<u8>,
}

impl Frame {
    /// Reads a frame on a connection to or from `server`'s socket. Not cancel-safe.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin), server: Peer) -> io::Result<Self> {
        Header::read(stream, server).await?.read_payload(stream).await
    }

    pub fn read_blocking(stream: &mut impl Read, server: Peer) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header)?;

        let mut frame = Header::parse(header, server)?.allocate();
        stream.read_exact(&mut frame.payload)?;
        Ok(frame)
    }

    /// Decodes the frame of a client that is not trusted. Such a client has the version of the runtime that connected for it.
    pub fn into_single_request(self) -> io::Result<Envelope> {
        Ok(Single::decode(Bytes::from(self.payload))?.envelope)
    }

    /// Decodes a frame whose version has been checked.
    pub fn into_envelopes(self) -> io::Result<Vec<Envelope>> {
        Ok(Batch::decode(Bytes::from(self.payload))?.envelopes)
    }

    /// Checks the version of a frame from `server`, and decodes it.
    pub fn into_responses(self, server: Peer) -> Result<Vec<Envelope>, CallError> {
        if self.version != VERSION {
            return Err(CallError::Version(server, self.version));
        }
        self.into_envelopes().map_err(|error| CallError::Exchange(server, error))
    }
}
