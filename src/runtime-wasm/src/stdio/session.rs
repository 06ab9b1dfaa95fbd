//! The streams of an exec session as a guest's stdio.

use tokio::io::AsyncWrite;
use wasm_shell::{Output, Stdio};
use wasmtime_wasi::{
    WasiCtxBuilder,
    cli::{IsTerminal, StdoutStream},
};

use super::stdin::Stdin;

pub(crate) fn connect_session(builder: &mut WasiCtxBuilder, Stdio { stdin, stdout, stderr }: Stdio) {
    let is_terminal = stdin.is_terminal;
    builder.stdin(Stdin::new(stdin, is_terminal)).stdout(SessionOutput(stdout)).stderr(SessionOutput(stderr));
}

struct SessionOutput(Output);

impl IsTerminal for SessionOutput {
    fn is_terminal(&self) -> bool {
        self.0.is_terminal
    }
}

impl StdoutStream for SessionOutput {
    fn async_stream(&self) -> Box<dyn AsyncWrite + Send + Sync> {
        Box::new(self.0.clone())
    }
}
