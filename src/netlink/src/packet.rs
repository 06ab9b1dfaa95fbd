//! Datagrams, each of which holds one or more netlink messages.

use std::io;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NetlinkPayload, NetlinkSerializable};
use netlink_sys::Socket;
use nix::libc::{ENOBUFS, MSG_DONTWAIT, MSG_PEEK, MSG_TRUNC};

const ALIGNMENT: usize = 4;
/// The kernel sizes the datagrams of a dump by the largest read so far, up to this limit.
const READ_BYTES: usize = 32 << 10;

/// Encodes requests with their flags. Sequence numbers count from 0.
pub fn encode<M: NetlinkSerializable>(requests: impl IntoIterator<Item = (M, u16)>) -> Vec<u8> {
    let mut datagram = Vec::new();
    for (sequence_number, (request, flags)) in (0..).zip(requests) {
        let mut message = NetlinkMessage::new(Default::default(), NetlinkPayload::InnerMessage(request));
        message.header.flags = NLM_F_REQUEST | flags;
        message.header.sequence_number = sequence_number;
        message.finalize();

        let start = datagram.len();
        datagram.resize(start + message.buffer_len().next_multiple_of(ALIGNMENT), 0);
        message.serialize(&mut datagram[start..]);
    }
    datagram
}

/// Splits a datagram into its messages.
pub fn messages(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkBuffer<&[u8]>> {
    std::iter::from_fn(move || {
        let length = NetlinkBuffer::new_checked(datagram).ok()?.length() as usize;
        let message = NetlinkBuffer::new(datagram.get(..length)?);
        datagram = datagram.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some(message)
    })
}

/// Reads one datagram without blocking.
pub fn try_receive(socket: &Socket) -> io::Result<Vec<u8>> {
    let length = socket.recv(&mut Vec::new(), MSG_DONTWAIT | MSG_PEEK | MSG_TRUNC)?;
    let mut datagram = Vec::with_capacity(length.max(READ_BYTES));
    socket.recv(&mut datagram, MSG_DONTWAIT)?;
    Ok(datagram)
}

/// Whether a read failed because the kernel had to drop datagrams. Later reads return those that it did queue.
pub fn is_overflow(error: &io::Error) -> bool {
    error.raw_os_error() == Some(ENOBUFS)
}
