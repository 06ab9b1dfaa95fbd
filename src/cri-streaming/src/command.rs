//! The remote command protocol behind exec and attach: stdin, stdout, stderr, terminal resizes and the exit status.
//!
//! | | WebSocket | SPDY |
//! |---|---|---|
//! | protocol | `v5.channel.k8s.io`, `v4` and older ones, also in base64 | `v4.channel.k8s.io` |
//! | streams | channels 0 to 4 | opened by the client, identified by `streamType` |
//! | end of stdin | a message on channel 255, in `v5` only | half-close of the stream |
//! | exit status | a `Status`; before `v4`, only the error message | a `Status` |

use std::time::Duration;

use http::{HeaderMap, Response, StatusCode, header::SEC_WEBSOCKET_PROTOCOL};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::{
    headers::Headers,
    mux::{ConnectionTask, ReadHalf, WriteHalf},
    spdy::Session,
    upgrade::{self, SPDY, STREAM_PROTOCOL, error_response},
    websocket::{self, Channels},
};

/// The WebSocket subprotocol of current `kubectl` versions.
pub const V5: &str = "v5.channel.k8s.io";
/// The protocol that all clients and runtimes support, over WebSocket or SPDY.
pub const V4: &str = "v4.channel.k8s.io";
/// [`V4`] for text-only clients.
pub const V4_BASE64: &str = "v4.base64.channel.k8s.io";
/// The original protocol.
pub const V1: &str = "channel.k8s.io";
/// Supported WebSocket subprotocols. The last three are all v1, and a client that offers none gets the last.
const WEBSOCKET_PROTOCOLS: [&str; 6] = [V5, V4, V4_BASE64, V1, "base64.channel.k8s.io", ""];

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;

/// Time limit for a client to open its streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a resize message, which holds two small numbers.
const SIZE_BYTES_MAX: u64 = 256;

/// The streams that a client requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamOptions {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error. Not available with a TTY, which merges it into stdout.
    pub stderr: bool,
    /// Whether to allocate a TTY, which adds the resize stream.
    pub tty: bool,
}

/// A stream from the client.
pub type Input = Box<dyn AsyncRead + Send + Unpin>;
/// A stream to the client. Shutting it down signals EOF.
pub type Output = Box<dyn AsyncWrite + Send + Unpin>;

/// The streams of an exec or attach session. Those that were not requested are `None`.
pub struct Streams {
    /// Standard input.
    pub stdin: Option<Input>,
    /// Standard output.
    pub stdout: Option<Output>,
    /// Standard error.
    pub stderr: Option<Output>,
    /// Terminal resize events.
    pub sizes: Option<TerminalSizes>,
}

/// A client whose streams are open.
pub(crate) struct Client {
    pub streams: Streams,
    /// The error stream, which carries the exit status.
    pub error_stream: WriteHalf,
    pub protocol: &'static str,
    pub connection_task: ConnectionTask,
}

/// A stream of terminal resize events.
pub struct TerminalSizes(pub(crate) BufReader<Input>);

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TerminalSize {
    /// Columns.
    pub width: u16,
    /// Rows.
    pub height: u16,
}

impl TerminalSizes {
    /// Decodes a sequence of JSON objects with `Width` and `Height` from `input`.
    pub fn new(input: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Self(BufReader::new(Box::new(input)))
    }

    /// Returns the next size, or `None` at EOF or on malformed input.
    pub async fn next(&mut self) -> Option<TerminalSize> {
        let mut text = Vec::new();
        // The objects are flat, so the first `}` ends one.
        (&mut self.0).take(SIZE_BYTES_MAX).read_until(b'}', &mut text).await.ok()?;
        serde_json::from_slice(&text).ok()
    }
}

/// Negotiates the protocol. Returns the HTTP response, and a future that yields the client once the response has been
/// sent and its streams are open. The future yields `None` if the upgrade was rejected or the client never opens them.
pub(crate) fn accept(
    headers: &HeaderMap,
    upgrade: OnUpgrade,
    options: StreamOptions,
) -> (Response<String>, impl Future<Output = Option<Client>> + Send + use<>) {
    let (response, transport) = if upgrade::is_websocket(headers) {
        match upgrade::websocket_protocol(headers, &WEBSOCKET_PROTOCOLS) {
            Some(protocol) => (websocket::handshake(headers, protocol), Some(protocol)),
            None => (
                unsupported_protocol(&upgrade::header_values(headers, &SEC_WEBSOCKET_PROTOCOL), &WEBSOCKET_PROTOCOLS),
                None,
            ),
        }
    } else if upgrade::is_spdy(headers) {
        let offered = upgrade::header_values(headers, &STREAM_PROTOCOL);
        if offered.contains(&V4) {
            (upgrade::switching_protocols(SPDY, &[(STREAM_PROTOCOL, V4)]), Some(SPDY))
        } else {
            (unsupported_protocol(&offered, &[V4]), None)
        }
    } else {
        (error_response(StatusCode::BAD_REQUEST, "Upgrade request required"), None)
    };
    let transport = transport.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS);
    let streams = async move {
        let transport = transport?;
        let connection = TokioIo::new(upgrade.await.ok()?);
        if transport == SPDY {
            let (session, mut connection_task) = Session::new(connection);
            let opening = tokio::time::timeout(STREAM_CREATION_TIMEOUT, accept_spdy_streams(session, options));
            let (mut streams, error_stream) = opening.await.ok()??;
            streams.stdin = streams.stdin.map(|input| connection_task.track_input(input));
            return Some(Client { streams, error_stream, protocol: V4, connection_task });
        }
        Some(open_channels(connection, options, transport).await)
    };
    (response, streams)
}

/// The response to a client that offers no supported protocol.
pub(crate) fn unsupported_protocol(offered: &[&str], supported: &[&str]) -> Response<String> {
    let message = format!("unable to negotiate protocol: client supports {offered:?}, server accepts {supported:?}");
    error_response(StatusCode::FORBIDDEN, message)
}

async fn open_channels<S>(connection: S, options: StreamOptions, protocol: &'static str) -> Client
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let readable: Vec<u8> = [(STDIN, options.stdin), (RESIZE, options.tty)]
        .into_iter()
        .filter_map(|(channel, enabled)| enabled.then_some(channel))
        .collect();
    let (mut channels, mut connection_task) = Channels::new(connection, &readable, protocol).await;
    let streams = Streams {
        stdin: channels.take(STDIN).map(|input| connection_task.track_input(Box::new(input))),
        stdout: options.stdout.then(|| Box::new(channels.outgoing(STDOUT)) as Output),
        stderr: options.stderr.then(|| Box::new(channels.outgoing(STDERR)) as Output),
        sizes: channels.take(RESIZE).map(TerminalSizes::new),
    };
    let mut first = channels.outgoing(if options.stdout { STDOUT } else { ERROR });

    // Some clients wait for an initial empty message. A write error only means that the client has disconnected.
    let _ = first.write(&[]).await;
    Client { streams, error_stream: channels.outgoing(ERROR), protocol, connection_task }
}

/// Waits until the client has opened every requested stream and the error stream.
async fn accept_spdy_streams(mut session: Session, options: StreamOptions) -> Option<(Streams, WriteHalf)> {
    let (mut stdin, mut stdout, mut stderr, mut sizes, mut error_stream) = (None, None, None, None, None);
    while error_stream.is_none()
        || (options.stdin && stdin.is_none())
        || (options.stdout && stdout.is_none())
        || (options.stderr && stderr.is_none())
        || (options.tty && sizes.is_none())
    {
        let stream = session.accept().await?;
        match stream.headers.get("streamtype") {
            "stdin" => stdin = Some(Box::new(stream.incoming) as Input),
            "stdout" => stdout = Some(Box::new(stream.outgoing) as Output),
            "stderr" => stderr = Some(Box::new(stream.outgoing) as Output),
            "resize" => sizes = Some(TerminalSizes::new(stream.incoming)),
            "error" => error_stream = Some(stream.outgoing),
            other => tracing::debug!(other, "ignoring stream of unknown type"),
        }
    }

    Some((Streams { stdin, stdout, stderr, sizes }, error_stream?))
}

/// Acts as a SPDY client: opens the requested streams and the error stream to a runtime.
pub(crate) async fn open(mut session: Session, options: StreamOptions) -> Option<RemoteStreams> {
    let mut stream = async |kind: &str, options: bool| {
        if !options {
            return Some(None);
        }
        session.open(Headers(vec![("streamtype".to_owned(), kind.to_owned())])).await.map(Some)
    };

    // The same order as client-go.
    let error_stream = stream("error", true).await??.incoming;
    let stdin = stream("stdin", options.stdin).await?.map(|stream| stream.outgoing);
    let stdout = stream("stdout", options.stdout).await?.map(|stream| stream.incoming);
    let stderr = stream("stderr", options.stderr).await?.map(|stream| stream.incoming);
    let sizes = stream("resize", options.tty).await?.map(|stream| stream.outgoing);
    Some(RemoteStreams { stdin, stdout, stderr, sizes, error_stream, session })
}

/// The client's ends of the streams of a remote command.
#[derive(Debug)]
pub(crate) struct RemoteStreams {
    pub stdin: Option<WriteHalf>,
    pub stdout: Option<ReadHalf>,
    pub stderr: Option<ReadHalf>,
    pub sizes: Option<WriteHalf>,
    pub error_stream: ReadHalf,
    /// Must be held until the end. Otherwise the connection could close once stdin ends, which looks like a disconnect.
    pub session: Session,
}

/// Encodes the result of a command for the error stream of `protocol`.
pub(crate) fn encode_status(result: &Result<i32, String>, protocol: &str) -> String {
    let status = status(result);
    if [V5, V4, V4_BASE64].contains(&protocol) {
        return status.to_string();
    }
    status["message"].as_str().unwrap_or_default().to_owned()
}

/// Builds the `Status` that Kubernetes clients expect for an exit code.
///
/// `Err` holds the reason the command did not run or its exit code is unknown.
fn status(result: &Result<i32, String>) -> Value {
    match result {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(message) => json!({
            "metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500,
            "message": format!("Internal error occurred: {message}"),
            "details": {"causes": [{"message": message}]},
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mux;

    #[tokio::test]
    async fn resize_events_are_decoded_across_chunk_boundaries() {
        let (sender, incoming) = mux::incoming();
        let mut sizes = TerminalSizes::new(incoming);
        for text in ["{\"Width\":80,\"Hei", "ght\":24}\n{\"Width\":1,\"Height\":2}", "\n", "nonsense"] {
            sender.send(Ok(text.into())).await.expect("send succeeds");
        }
        drop(sender);
        assert_eq!(sizes.next().await, Some(TerminalSize { width: 80, height: 24 }));
        assert_eq!(sizes.next().await, Some(TerminalSize { width: 1, height: 2 }));
        assert_eq!(sizes.next().await, None);
    }

    #[test]
    fn status_carries_exit_code() {
        assert_eq!(status(&Ok(0))["status"], "Success");
        let failed = status(&Ok(3));
        assert_eq!(
            (&failed["reason"], &failed["details"]["causes"][0]["message"]),
            (&json!("NonZeroExitCode"), &json!("3"))
        );
        assert_eq!(status(&Err("no such program".to_owned()))["message"], "Internal error occurred: no such program");
        assert!(encode_status(&Ok(0), V4_BASE64).contains("Success"));
        assert_eq!(encode_status(&Ok(0), V1), "", "v1 only reports failures");
        assert_eq!(encode_status(&Ok(3), ""), "command terminated with non-zero exit code: exit status 3");
    }
}
