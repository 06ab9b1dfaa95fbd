//! The streams of an exec session or a task's client as a guest's stdio.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use cri_streaming::Streams;
use tokio::io::AsyncWrite;
use tokio_util::sync::CancellationToken;
use wasm_shell::{Input, Output, Stdio};
use wasmtime_wasi::{
    WasiCtxBuilder,
    cli::{IsTerminal, StdoutStream},
};

use super::stdin::Stdin;

/// Nothing depends on the terminal's size, and unread events would stall the connection, so that stream is dropped.
pub(crate) fn session_stdio(streams: Streams) -> Stdio {
    Stdio {
        stdin: streams.stdin.map_or_else(Input::null, Input::new),
        stdout: streams.stdout.map_or_else(Output::null, Output::new),
        stderr: streams.stderr.map_or_else(Output::null, Output::new),
    }
}

/// A write to a closed pipe cancels `broken_pipe` and never completes. The caller then kills the guest, as SIGPIPE would.
pub(crate) fn connect_session(builder: &mut WasiCtxBuilder, stdio: Stdio, broken_pipe: &CancellationToken) {
    let is_terminal = stdio.stdin.is_terminal;
    let [stdout, stderr] =
        [stdio.stdout, stdio.stderr].map(|output| SessionOutput { output, broken_pipe: broken_pipe.clone() });
    builder.stdin(Stdin::new(stdio.stdin, is_terminal)).stdout(stdout).stderr(stderr);
}

#[derive(Clone)]
struct SessionOutput {
    output: Output,
    broken_pipe: CancellationToken,
}

impl IsTerminal for SessionOutput {
    fn is_terminal(&self) -> bool {
        self.output.is_terminal
    }
}

impl StdoutStream for SessionOutput {
    fn async_stream(&self) -> Box<dyn AsyncWrite + Send + Sync> {
        Box::new(self.clone())
    }
}

impl AsyncWrite for SessionOutput {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.output).poll_write(context, bytes) {
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.broken_pipe.cancel();
                Poll::Pending
            }
            result => result,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.output).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.output).poll_shutdown(context)
    }
}
