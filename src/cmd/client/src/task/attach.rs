//! Attaches this process's standard streams to a container, with Kubernetes' remote command protocol over a WebSocket.

use std::{convert::Infallible, future::pending, io, pin::pin};

use cli_base::{
    CliError,
    platform::{self, RawTerminal},
};
use futures::{Sink, SinkExt, Stream, StreamExt, stream};
use kube::Client;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, stderr, stdin, stdout};
use tokio_tungstenite::tungstenite::{self, Message};

use crate::run::port_forward;

/// Every message starts with its channel.
const PROTOCOL: &str = "v5.channel.k8s.io";
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// Its messages name a channel that has ended.
const CLOSE: u8 = 255;
const CHUNK_BYTES: usize = 32 << 10;
/// 128 + SIGPIPE.
const BROKEN_PIPE: u8 = 141;

/// Relays the streams until the container has exited and all its output has arrived. With `tty`, the terminal is in raw mode.
///
/// # Errors
/// Fails if any output may be missing.
pub async fn attach(client: &Client, namespace: &str, pod: &str, tty: bool) -> Result<(), CliError> {
    let third_stream = if tty { "tty" } else { "stderr" };
    let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/attach?stdin=true&stdout=true&{third_stream}=true");
    let (sink, messages) = port_forward::connect(client, &path, PROTOCOL).await.map_err(failure)?.split();

    let _terminal = tty.then(RawTerminal::enter).transpose().map_err(failure)?;
    let resizes = tty.then(platform::resizes).transpose().map_err(failure)?;
    let sizes = stream::iter(resizes).flat_map(|resizes| stream::iter([()]).chain(resizes));
    let sizes = sizes.filter_map(|()| async { terminal_size() });
    tokio::select! {
        result = receive(messages) => result,
        never = send(stream::select(sizes, input()), sink) => match never {},
    }
}

fn terminal_size() -> Option<Message> {
    let (height, width) = console::Term::stdout().size_checked()?;
    Some(message(RESIZE, json!({"Width": width, "Height": height}).to_string().as_bytes()))
}

/// Returns the messages of stdin. A read error ends it like EOF does.
fn input() -> impl Stream<Item = Message> {
    let chunks = stream::unfold(stdin(), |mut stdin| async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        let length = stdin.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
        Some((message(STDIN, &buffer[..length]), stdin))
    });
    chunks.chain(stream::iter([message(CLOSE, &[STDIN])]))
}

async fn send(messages: impl Stream<Item = Message>, mut sink: impl Sink<Message> + Unpin) -> Infallible {
    let mut messages = pin!(messages);
    // The command need not read all its input, and the other direction reports a lost connection.
    while let Some(message) = messages.next().await
        && sink.send(message).await.is_ok()
    {}
    pending().await
}

async fn receive(mut messages: impl Stream<Item = tungstenite::Result<Message>> + Unpin) -> Result<(), CliError> {
    let mut status = Vec::new();
    while let Some(Ok(message)) = messages.next().await {
        let Message::Binary(bytes) = message else { continue };
        match bytes.split_first() {
            Some((&STDOUT, output)) => write(stdout(), output).await?,
            Some((&STDERR, output)) => write(stderr(), output).await?,
            Some((&STATUS, part)) => status.extend_from_slice(part),
            _ => {}
        }
    }

    let status: Value = serde_json::from_slice(&status).unwrap_or_default();
    if status["status"] == "Success" {
        return Ok(());
    }
    Err(failure(status["message"].as_str().unwrap_or("the connection was closed")))
}

async fn write(mut stream: impl AsyncWrite + Unpin, bytes: &[u8]) -> Result<(), CliError> {
    let written = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    written.await.map_err(|source| match source.kind() {
        io::ErrorKind::BrokenPipe => CliError::Exit(BROKEN_PIPE),
        _ => CliError::System { action: "write the task's output", source },
    })
}

fn message(channel: u8, payload: &[u8]) -> Message {
    Message::binary([&[channel], payload].concat())
}

fn failure(cause: impl ToString) -> CliError {
    CliError::System { action: "attach to the task", source: io::Error::other(cause.to_string()) }
}
