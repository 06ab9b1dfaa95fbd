//! The handoff wire format, and descriptor passing with `SCM_RIGHTS`.

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use net_utils::seqpacket;
use tokio::io::{Interest, unix::AsyncFd};

/// Maximum message size: an ID followed by an address or a reason. Longer reasons are truncated.
pub(super) const MESSAGE_BYTES_MAX: usize = 1024;
const ID_BYTES: usize = 8;

/// `[id, pod ip:port]`
pub(super) fn encode_offer(id: u64, address: SocketAddr) -> Vec<u8> {
    let mut message = id.to_le_bytes().to_vec();
    message.extend_from_slice(address.to_string().as_bytes());
    message
}

pub(super) fn decode_offer(message: &[u8]) -> Option<(u64, SocketAddr)> {
    let (id, address) = message.split_first_chunk::<ID_BYTES>()?;
    Some((u64::from_le_bytes(*id), std::str::from_utf8(address).ok()?.parse().ok()?))
}

/// `[id]` accepts the connection; `[id, reason]` rejects it.
pub(super) fn encode_response(id: u64, response: &Result<(), String>) -> Vec<u8> {
    let mut message = id.to_le_bytes().to_vec();
    if let Err(reason) = response {
        let reason = if reason.is_empty() { "refused" } else { reason };
        message.extend(reason.bytes().take(MESSAGE_BYTES_MAX - ID_BYTES));
    }
    message
}

pub(super) fn decode_response(message: &[u8]) -> Option<(u64, Result<(), String>)> {
    let (id, reason) = message.split_first_chunk::<ID_BYTES>()?;
    let response = if reason.is_empty() { Ok(()) } else { Err(String::from_utf8_lossy(reason).into_owned()) };
    Some((u64::from_le_bytes(*id), response))
}

/// Registers a non-blocking socket with the tokio reactor.
pub(super) fn register_fd(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` keeps its descriptor open until it is dropped, and nothing here can replace it.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

/// Sends one message, with `descriptor` as ancillary data.
pub(super) async fn send(
    socket: &AsyncFd<OwnedFd>,
    message: &[u8],
    descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    socket.async_io(Interest::WRITABLE, |socket| seqpacket::send(socket.as_fd(), message, descriptor.as_slice())).await
}

/// Receives one message into `buffer`. Returns its length, which is 0 at EOF, and the descriptor sent with it.
pub(super) async fn receive(
    socket: &AsyncFd<OwnedFd>,
    buffer: &mut [u8; MESSAGE_BYTES_MAX],
) -> io::Result<(usize, Option<OwnedFd>)> {
    let (length, descriptors) =
        socket.async_io(Interest::READABLE, |socket| seqpacket::receive(socket.as_fd(), buffer)).await?;
    Ok((length, descriptors.into_iter().next()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_and_responses_round_trip() {
        let address = SocketAddr::from(([127, 64, 0, 9], 8080));
        assert_eq!(decode_offer(&encode_offer(7, address)), Some((7, address)));
        assert_eq!(decode_response(&encode_response(7, &Ok(()))), Some((7, Ok(()))));
        let rejected = Err("no such pod".to_owned());
        assert_eq!(decode_response(&encode_response(8, &rejected)), Some((8, rejected)));
        assert_eq!(decode_response(&encode_response(9, &Err(String::new()))), Some((9, Err("refused".to_owned()))));
        assert_eq!(encode_response(9, &Err("x".repeat(5000))).len(), MESSAGE_BYTES_MAX);
    }

    #[test]
    fn malformed_messages_are_rejected() {
        assert_eq!(decode_offer(b"short"), None);
        assert_eq!(decode_offer(b"12345678not an address"), None);
        assert_eq!(decode_response(b""), None);
    }
}
