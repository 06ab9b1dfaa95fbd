//! Exec and attach in a Wasm container. The runtime relays each of the client's streams through a socket pair.

use std::{convert::Infallible, future::pending, io, os::fd::OwnedFd, time::Duration};

use cri_streaming::{Input, Output, Streams};
use runtime_ipc::transport;
use tokio::{
    io::{AsyncReadExt, DuplexStream, copy, duplex, sink},
    net::UnixStream,
    time::timeout,
};
use tonic::Status;

use super::{WasmContainer, connection::unexpected_reply};
use crate::worker::{
    protocol::{Call, Operation, Reply, Stdio},
    session_stream,
};

/// Maximum bytes that [`WasmContainer::exec_sync`] keeps of each stream.
const CAPTURED_BYTES_MAX: u64 = 1 << 20;
const CAPTURE_BUFFER_BYTES: usize = 64 * 1024;

impl WasmContainer {
    /// Runs a command with a client's streams and returns its exit code. It is killed when the future is dropped.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub async fn exec(&self, args: Vec<String>, tty: bool, streams: Streams) -> Result<i32, Status> {
        let exec = Operation::Exec { args, tty, stdio: stdio(&streams) };
        let Reply::ExitCode(code) = self.run_session(exec, streams).await? else { return Err(unexpected_reply()) };
        Ok(code)
    }

    /// Runs a command without input and captures its output, for a probe or hook.
    ///
    /// # Errors
    /// Fails if the command cannot be started or exceeds `limit`.
    pub async fn exec_sync(&self, args: Vec<String>, limit: Option<Duration>) -> Result<runtime_oci::Output, Status> {
        let (stdout_reader, stdout) = duplex(CAPTURE_BUFFER_BYTES);
        let (stderr_reader, stderr) = duplex(CAPTURE_BUFFER_BYTES);
        let streams =
            Streams { stdin: None, stdout: Some(Box::new(stdout)), stderr: Some(Box::new(stderr)), sizes: None };
        let run =
            async { tokio::join!(self.exec(args, false, streams), capture(stdout_reader), capture(stderr_reader)) };

        let limit = limit.unwrap_or(Duration::MAX);
        let timed_out = |_| Status::deadline_exceeded(format!("command timed out after {limit:?}"));
        let (code, stdout, stderr) = timeout(limit, run).await.map_err(timed_out)?;
        Ok(runtime_oci::Output { stdout, stderr, code: code? })
    }

    /// Connects a client to the guest's stdio until the container exits.
    ///
    /// # Errors
    /// Fails if the client reads too slowly.
    pub async fn attach(&self, streams: Streams) -> Result<(), Status> {
        self.run_session(Operation::Attach(stdio(&streams)), streams).await.map(drop)
    }

    /// Resolves once the worker has replied and all output is delivered.
    async fn run_session(&self, operation: Operation, streams: Streams) -> Result<Reply, Status> {
        let Streams { stdin, stdout, stderr, sizes } = streams;
        // Nothing depends on the terminal's size, and unread events would stall the connection.
        drop(sizes);

        let mut fds = Vec::new();
        let stdin = with_socket(stdin, &mut fds)?;
        let stdout = with_socket(stdout, &mut fds)?;
        let stderr = with_socket(stderr, &mut fds)?;

        let call = self.worker.call(Call::Container(self.token, operation), fds);
        let session = async { tokio::join!(call, relay_output(stdout), relay_output(stderr)).0 };
        tokio::select! {
            reply = session => reply,
            never = relay_input(stdin) => match never {},
        }
    }
}

fn stdio(streams: &Streams) -> Stdio {
    Stdio { stdin: streams.stdin.is_some(), stdout: streams.stdout.is_some(), stderr: streams.stderr.is_some() }
}

/// Adds the worker's end of a new socket pair to `fds`, if there is a `stream`.
fn with_socket<T>(stream: Option<T>, fds: &mut Vec<OwnedFd>) -> Result<Option<(T, UnixStream)>, Status> {
    let connect = |stream: T| -> io::Result<(T, UnixStream)> {
        let (ours, theirs) = transport::pair()?;
        fds.push(theirs);
        Ok((stream, session_stream(ours)?))
    };
    stream.map(connect).transpose().map_err(|error| Status::internal(format!("failed to create a socket: {error}")))
}

async fn relay_input(stream: Option<(Input, UnixStream)>) -> Infallible {
    if let Some((mut client, mut socket)) = stream {
        // A broken connection ends the input like EOF does.
        let _ = copy(&mut client, &mut socket).await;
    }
    pending().await
}

async fn relay_output(stream: Option<(Output, UnixStream)>) {
    if let Some((mut client, mut socket)) = stream {
        // Closing the socket reports a failure of the client to the guest.
        let _ = copy(&mut socket, &mut client).await;
    }
}

async fn capture(mut stream: DuplexStream) -> Vec<u8> {
    let mut captured = Vec::new();
    // Reading an in-memory pipe cannot fail.
    let _ = (&mut stream).take(CAPTURED_BYTES_MAX).read_to_end(&mut captured).await;
    let _ = copy(&mut stream, &mut sink()).await;
    captured
}
