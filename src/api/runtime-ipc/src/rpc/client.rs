//! Calls that have a connection of their own.

use std::{
    io::{self, Write},
    os::unix::net::UnixStream as StdStream,
    path::Path,
    time::Duration,
};

use tokio::{io::AsyncWriteExt, net::UnixStream};

use super::{
    CallError, Peer,
    frame::{self, Envelope, Frame},
};
use crate::protocol::Call;

/// Sends `request` to the `peer` at `socket`. Dropping the future cancels the call.
pub async fn call<C: Call>(peer: Peer, socket: &Path, request: &C) -> Result<C::Response, CallError> {
    let mut stream = UnixStream::connect(socket).await.map_err(|error| CallError::Connect(peer, error))?;
    call_on(peer, &mut stream, request).await
}

/// Sends `request` on a connection that has no other pending call.
pub(crate) async fn call_on<C: Call>(
    peer: Peer,
    stream: &mut UnixStream,
    request: &C,
) -> Result<C::Response, CallError> {
    let exchange = async {
        stream.write_all(&encode(request)).await?;
        Frame::read(stream, peer).await
    };
    decode::<C>(peer, exchange.await)
}

/// Like [`call`], for a thread without an executor. It waits up to `timeout` for the response.
pub fn call_blocking<C: Call>(
    peer: Peer,
    socket: &Path,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, CallError> {
    let mut stream = StdStream::connect(socket).map_err(|error| CallError::Connect(peer, error))?;
    let mut exchange = || {
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(&encode(request))?;
        Frame::read_blocking(&mut stream, peer)
    };
    decode::<C>(peer, exchange())
}

pub(super) fn encode(request: &impl Call) -> Vec<u8> {
    frame::encode(vec![Envelope::request(0, request)])
}

pub(super) fn decode<C: Call>(peer: Peer, frame: io::Result<Frame>) -> Result<C::Response, CallError> {
    let failed = |error| CallError::Exchange(peer, error);
    let response = frame.map_err(failed)?.into_responses(peer)?.pop();
    response.ok_or_else(|| failed(io::Error::other("the frame is empty")))?.into_response::<C>(peer)
}
