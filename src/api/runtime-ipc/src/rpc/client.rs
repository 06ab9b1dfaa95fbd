//! Calls that have a connection of their own.

use std::{
    io,
    os::{fd::AsFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

use super::{
    CallError, Peer,
    envelope::{self, Envelope},
};
use crate::{
    protocol::Call,
    transport::{self, Frame, FrameReader, Socket},
};

/// Sends `request` to the `peer` at `socket`. Dropping the future cancels the call.
pub async fn call<C: Call>(peer: Peer, socket: &Path, request: &C) -> Result<C::Response, CallError> {
    let socket = Socket::connect(socket).map_err(|error| CallError::Connect(peer, error))?;
    call_on(peer, &socket, request).await
}

/// Sends `request` on a connection that has no other pending call.
pub(crate) async fn call_on<C: Call>(peer: Peer, socket: &Socket, request: &C) -> Result<C::Response, CallError> {
    decode::<C>(peer, exchange(peer, socket, &encode(request)).await)
}

/// Like [`call`], for a thread without an executor. It waits up to `timeout` for the response.
pub fn call_blocking<C: Call>(
    peer: Peer,
    socket: &Path,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, CallError> {
    let stream = UnixStream::connect(socket).map_err(|error| CallError::Connect(peer, error))?;
    let exchange = || {
        stream.set_read_timeout(Some(timeout))?;
        transport::send_blocking(stream.as_fd(), &encode(request), &[])?;
        Frame::read_blocking(stream.as_fd())
    };
    decode::<C>(peer, exchange())
}

pub(super) async fn exchange(peer: Peer, socket: &Socket, request: &[u8]) -> io::Result<Frame> {
    socket.send(request, &[]).await?;
    FrameReader::new(socket, peer.limits()).read().await
}

pub(super) fn encode(request: &impl Call) -> Vec<u8> {
    envelope::encode(vec![Envelope::request(0, request)])
}

pub(super) fn decode<C: Call>(peer: Peer, frame: io::Result<Frame>) -> Result<C::Response, CallError> {
    let response = envelope::decode_responses(frame, peer)?.pop();
    response.ok_or_else(|| CallError::Exchange(peer, io::Error::other("the frame is empty")))?.into_response::<C>(peer)
}
