//! Requests to the kernel over netlink.

use std::{fmt::Debug, io};

use netlink_packet_core::{
    ErrorMessage, NLM_F_ACK, NLM_F_REQUEST, NetlinkDeserializable, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
};
use netlink_sys::{Socket, SocketAddr};

/// The same as [`Connection::ask`], on a connection of its own.
///
/// # Errors
/// With the kernel's first refusal.
pub fn ask<M>(protocol: isize, requests: Vec<(M, u16)>) -> io::Result<Vec<M>>
where
    M: NetlinkSerializable + NetlinkDeserializable + Debug,
{
    Connection::open(protocol)?.ask(requests)
}

/// A connection to the kernel, about the network of the thread that opened it.
#[derive(Debug)]
pub struct Connection {
    socket: Socket,
    number: u32,
}

impl Connection {
    /// A new one.
    ///
    /// # Errors
    /// When the kernel gives none.
    pub fn open(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        let number = socket.bind_auto()?.port_number();
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self { socket, number })
    }

    /// By which the kernel knows it.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Sends `requests`, each with what is asked of it beyond the usual (`NLM_F_CREATE`, for example), as one packet, and
    /// waits until all are done that ask for an answer (`NLM_F_ACK`). Returns what the kernel tells besides.
    ///
    /// # Errors
    /// With the kernel's first refusal. There may be others, so the connection is of no more use then.
    pub fn ask<M>(&mut self, requests: Vec<(M, u16)>) -> io::Result<Vec<M>>
    where
        M: NetlinkSerializable + NetlinkDeserializable + Debug,
    {
        let mut packet = Vec::new();
        let mut waiting = 0;
        for (request, flags) in requests {
            let mut message = NetlinkMessage::new(Default::default(), NetlinkPayload::InnerMessage(request));
            message.header.flags = NLM_F_REQUEST | flags;
            message.finalize();
            waiting += usize::from(flags & NLM_F_ACK != 0);
            let start = packet.len();
            packet.resize(start + message.buffer_len().next_multiple_of(4), 0);
            message.serialize(&mut packet[start..]);
        }

        self.socket.send(&packet, 0)?;
        let mut told = Vec::new();
        while waiting > 0 {
            let (answers, _) = self.socket.recv_from_full()?;
            let mut rest = answers.as_slice();
            while !rest.is_empty() {
                let answer = NetlinkMessage::<M>::deserialize(rest).map_err(io::Error::other)?;
                match answer.payload {
                    NetlinkPayload::Error(ErrorMessage { code: Some(code), .. }) => {
                        return Err(io::Error::from_raw_os_error(-code.get()));
                    }
                    NetlinkPayload::Error(_done) => waiting -= 1,
                    NetlinkPayload::InnerMessage(message) => told.push(message),
                    _notice => {}
                }
                let length = usize::try_from(answer.header.length).unwrap_or(usize::MAX).next_multiple_of(4);
                rest = rest.get(length..).unwrap_or_default();
            }
        }

        Ok(told)
    }
}
