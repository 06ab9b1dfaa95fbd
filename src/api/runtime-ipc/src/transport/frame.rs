//! The wire format.
//!
//! ```text
//!   version: u16 | length: u32 | payload
//! ```
//!
//! The header is big-endian, and must stay the same in all versions. A frame with descriptors is sent on its own, and they travel with
//! its first byte. Linux ends a read with the data that carries descriptors, so they belong to the frame of the read's last byte.

use std::{
    io,
    ops::Range,
    os::fd::{BorrowedFd, OwnedFd},
};

use net_utils::descriptors::{self, DESCRIPTORS_MAX};
use rustix::net::RecvFlags;
use serde::{Serialize, de::DeserializeOwned};

use super::Socket;
use crate::protocol::VERSION;

const HEADER_BYTES: usize = 6;
/// A frame up to this size is received together with its header.
const BUFFER_BYTES: usize = 4 << 10;

/// Returns a frame with this process's version.
pub fn encode(payload: &[u8]) -> Vec<u8> {
    // The receiver rejects a saturated length.
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    [&VERSION.to_be_bytes()[..], &length.to_be_bytes(), payload].concat()
}

/// Returns a frame with `message` as JSON.
///
/// # Errors
/// Fails if the message has a path that is not UTF-8.
pub fn encode_json(message: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(encode(&serde_json::to_vec(message)?))
}

/// The largest frame that a receiver accepts.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// A longer payload is an error.
    pub bytes: usize,
    /// Further descriptors are closed.
    pub descriptors: usize,
}

impl Limits {
    /// For the frames of a trusted peer.
    pub const NONE: Self = Self { bytes: usize::MAX, descriptors: DESCRIPTORS_MAX };
}

/// A received frame of any version.
#[derive(Debug)]
pub struct Frame {
    /// The sender's protocol version.
    pub version: u16,
    /// The bytes after the header.
    pub payload: Vec<u8>,
    /// Descriptors are missing if this process is at its limit.
    pub fds: Vec<OwnedFd>,
}

impl Frame {
    /// Reads a frame from a blocking socket whose peer is trusted.
    ///
    /// # Errors
    /// Fails if the socket is closed or times out.
    pub fn read_blocking(socket: BorrowedFd<'_>) -> io::Result<Self> {
        let mut fds = Vec::new();
        let mut read_exact = |mut target: &mut [u8]| {
            while !target.is_empty() {
                let received = descriptors::receive(socket, target, RecvFlags::empty())?;
                if received.length == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
                fds.extend(received.fds);
                target = &mut target[received.length..];
            }
            Ok(())
        };

        let mut header = [0; HEADER_BYTES];
        read_exact(&mut header)?;
        let Header { version, length } = Header::parse(header, Limits::NONE)?;
        let mut payload = vec![0; length];
        read_exact(&mut payload)?;
        Ok(Self { version, payload, fds })
    }

    /// Decodes the result of [`encode_json`].
    ///
    /// # Errors
    /// Fails if the payload is no `T`.
    pub fn into_json<T: DeserializeOwned>(self) -> io::Result<(T, Vec<OwnedFd>)> {
        Ok((serde_json::from_slice(&self.payload)?, self.fds))
    }
}

/// The header of a received frame whose length is within the limit.
pub(crate) struct Header {
    version: u16,
    pub length: usize,
}

impl Header {
    fn parse([high, low, length @ ..]: [u8; HEADER_BYTES], limits: Limits) -> io::Result<Self> {
        let length = u32::from_be_bytes(length) as usize;
        if length > limits.bytes {
            let message = format!("the message has {length} bytes, the limit is {}", limits.bytes);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(Self { version: u16::from_be_bytes([high, low]), length })
    }
}

/// Reads the frames of a socket.
pub struct FrameReader<'a> {
    socket: &'a Socket,
    limits: Limits,
    buffer: Vec<u8>,
    unread: Range<usize>,
    /// The descriptors of the frame that has the last unread byte.
    unread_fds: Vec<OwnedFd>,
    /// The descriptors of the frame that is being read.
    fds: Vec<OwnedFd>,
}

impl<'a> FrameReader<'a> {
    /// Creates the only reader of `socket`. Dropping it loses the frames that it has buffered.
    pub fn new(socket: &'a Socket, limits: Limits) -> Self {
        Self { socket, limits, buffer: vec![0; BUFFER_BYTES], unread: 0..0, unread_fds: Vec::new(), fds: Vec::new() }
    }

    /// Reads the next frame. Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the socket is closed, or the frame is too long.
    pub async fn read(&mut self) -> io::Result<Frame> {
        let header = self.read_header().await?;
        self.read_payload(header).await
    }

    pub(crate) async fn read_header(&mut self) -> io::Result<Header> {
        let mut header = [0; HEADER_BYTES];
        self.read_exact(&mut header).await?;
        Header::parse(header, self.limits)
    }

    pub(crate) async fn read_payload(&mut self, Header { version, length }: Header) -> io::Result<Frame> {
        let mut payload = vec![0; length];
        self.read_exact(&mut payload).await?;
        Ok(Frame { version, payload, fds: std::mem::take(&mut self.fds) })
    }

    /// Waits until a byte is buffered. This is cancel-safe.
    pub(crate) async fn fill_buffer(&mut self) -> io::Result<()> {
        if self.unread.is_empty() {
            let length;
            (length, self.unread_fds) = self.socket.receive(&mut self.buffer, self.limits.descriptors).await?;
            self.unread = 0..length;
        }
        Ok(())
    }

    async fn read_exact(&mut self, mut target: &mut [u8]) -> io::Result<()> {
        while !target.is_empty() {
            let length;
            if self.unread.is_empty() && target.len() >= BUFFER_BYTES {
                (length, self.unread_fds) = self.socket.receive(target, self.limits.descriptors).await?;
            } else {
                self.fill_buffer().await?;
                length = target.len().min(self.unread.len());
                target[..length].copy_from_slice(&self.buffer[self.unread.start..][..length]);
                self.unread.start += length;
            }
            target = &mut target[length..];

            if self.unread.is_empty() {
                self.fds.append(&mut self.unread_fds);
                self.fds.truncate(self.limits.descriptors);
            }
        }
        Ok(())
    }
}
