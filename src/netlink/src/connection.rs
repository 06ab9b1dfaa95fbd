//! Requests to the kernel.

use std::io;

use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NetlinkDeserializable, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
};
use netlink_sys::{Socket, SocketAddr};
use nix::{
    errno::Errno,
    sys::socket::{setsockopt, sockopt},
};

use crate::{Monitor, packet};

/// Larger datagrams may not fit the default send buffer.
const DEFAULT_SEND_BYTES: usize = 64 << 10;
/// How often a dump is repeated while concurrent changes interrupt it.
const DUMP_ATTEMPTS: usize = 10;

/// The first error in response to a sequence of requests.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct RequestError {
    /// The position of the request that the kernel rejected; `None` for an error of the socket.
    pub index: Option<usize>,
    /// The errno, or the decoding error.
    pub source: io::Error,
}

impl RequestError {
    /// Whether the error is `errno`.
    pub fn is(&self, errno: Errno) -> bool {
        self.source.raw_os_error() == Some(errno as i32)
    }
}

impl From<io::Error> for RequestError {
    fn from(source: io::Error) -> Self {
        Self { index: None, source }
    }
}

impl From<RequestError> for io::Error {
    fn from(error: RequestError) -> Self {
        error.source
    }
}

/// A socket for requests.
///
/// The kernel executes requests inside `send`, so calls block for as long as that takes: microseconds for a route, and tens of
/// milliseconds to delete a link.
#[derive(Debug)]
pub struct Connection {
    socket: Socket,
    port_id: u32,
}

impl Connection {
    /// Opens a socket for a protocol such as [`NETLINK_ROUTE`](crate::NETLINK_ROUTE).
    ///
    /// # Errors
    /// Fails if the kernel lacks the protocol.
    pub fn open(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        let port_id = socket.bind_auto()?.port_number();
        socket.connect(&SocketAddr::new(0, 0))?;
        // Otherwise every error repeats its whole request.
        socket.set_cap_ack(true)?;
        Ok(Self { socket, port_id })
    }

    /// The socket's netlink address, which notifications name as the origin of a change.
    pub fn port_id(&self) -> u32 {
        self.port_id
    }

    /// Turns this into a receiver of the messages that a request has subscribed the socket to.
    pub fn into_monitor(self) -> Monitor {
        Monitor::new(self.socket)
    }

    /// Sends requests with their flags, such as `NLM_F_CREATE`, in one datagram, and returns the responses. `NLM_F_ACK` is not
    /// needed.
    ///
    /// # Errors
    /// Returns the first error. Except in an nftables batch, the other requests have still been executed.
    pub fn request<M>(&mut self, requests: impl IntoIterator<Item = (M, u16)>) -> Result<Vec<M>, RequestError>
    where
        M: NetlinkSerializable + NetlinkDeserializable,
    {
        let datagram = packet::encode(requests);
        if datagram.is_empty() {
            return Ok(Vec::new());
        }

        if datagram.len() > DEFAULT_SEND_BYTES {
            // In a user namespace, only the variant that `wmem_max` limits is permitted.
            setsockopt(&self.socket, sockopt::SndBufForce, &datagram.len())
                .or_else(|_| setsockopt(&self.socket, sockopt::SndBuf, &datagram.len()))
                .map_err(io::Error::from)?;
        }
        self.socket.send(&datagram, 0)?;
        self.responses()
    }

    /// Lists all objects of the kind that `request` gets.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request, or if the objects keep changing during the dump.
    pub fn dump<M>(&mut self, request: M) -> Result<Vec<M>, RequestError>
    where
        M: NetlinkSerializable + NetlinkDeserializable + Clone,
    {
        for _ in 1..DUMP_ATTEMPTS {
            match self.request([(request.clone(), NLM_F_DUMP)]) {
                Err(error) if error.is(Errno::EINTR) => {}
                result => return result,
            }
        }
        self.request([(request, NLM_F_DUMP)])
    }

    /// Drains the socket, also after an error, so that the next request does not see these responses. The kernel has queued them
    /// when `send` returns, and queues the next part of a dump during each read.
    fn responses<M: NetlinkDeserializable>(&mut self) -> Result<Vec<M>, RequestError> {
        let mut responses = Vec::new();
        let mut first_error = None;
        let mut overflow = None;

        loop {
            let datagram = match packet::try_receive(&self.socket) {
                Ok(datagram) => datagram,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if packet::is_overflow(&error) => {
                    overflow = Some(error.into());
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            for message in packet::messages(&datagram) {
                match decode(message.into_inner()) {
                    Ok(response) => responses.extend(response),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
        }
        first_error.or(overflow).map_or(Ok(responses), Err)
    }
}

/// Returns `None` for an acknowledgement or the end of a dump.
fn decode<M: NetlinkDeserializable>(bytes: &[u8]) -> Result<Option<M>, RequestError> {
    let message = NetlinkMessage::<M>::deserialize(bytes).map_err(io::Error::other)?;
    let errno = match message.payload {
        _ if message.header.flags & NLM_F_DUMP_INTR != 0 => Errno::EINTR as i32,
        NetlinkPayload::InnerMessage(response) => return Ok(Some(response)),
        NetlinkPayload::Error(error) => -error.raw_code(),
        NetlinkPayload::Done(done) => -done.code,
        _ => 0,
    };

    let index = Some(message.header.sequence_number as usize);
    if errno == 0 { Ok(None) } else { Err(RequestError { index, source: io::Error::from_raw_os_error(errno) }) }
}
