//! What a client and a command say to each other: input, output, errors, the terminal's size, and how it ended.
//!
//! | | WebSocket | SPDY |
//! |---|---|---|
//! | protocol | `v5.channel.k8s.io`, `v4` and older ones, also in base64 | `v4.channel.k8s.io` |
//! | streams | channels 0 to 4 | opened by the client, `streamType` says which |
//! | the client's input ends | a message in channel 255, in `v5` only | as streams do |
//! | how the command ended | a `Status`, before `v4` only a failure's text | a `Status` |

use std::time::Duration;

use http::{HeaderMap, Response, StatusCode, header::SEC_WEBSOCKET_PROTOCOL};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::{
    headers::Headers,
    pipes::{Incoming, Link, Outgoing},
    spdy::Session,
    upgrade::{self, SPDY, STREAM_PROTOCOL, refusal},
    websocket::{self, Channels},
};

/// What `kubectl` speaks over WebSocket.
pub const V5: &str = "v5.channel.k8s.io";
/// What everybody speaks.
pub const V4: &str = "v4.channel.k8s.io";
/// The same for clients that take nothing but text.
pub const V4_TEXT: &str = "v4.base64.channel.k8s.io";
/// What was spoken first.
pub const V1: &str = "channel.k8s.io";
/// The protocols over WebSocket. The last three are alike; who names none speaks the last.
const CHANNELS: [&str; 6] = [V5, V4, V4_TEXT, V1, "base64.channel.k8s.io", ""];

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;

/// How long a client has to open its streams.
const OPENING_MAX: Duration = Duration::from_secs(30);
/// The size of a terminal is two small numbers.
const SIZE_BYTES_MAX: u64 = 256;

/// Which streams a client asked for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error; a terminal has none of its own.
    pub stderr: bool,
    /// A terminal, whose size may change.
    pub tty: bool,
}

/// What a client says.
pub type Input = Box<dyn AsyncRead + Send + Unpin>;
/// What is said to a client. Shutting it down tells that nothing more comes.
pub type Output = Box<dyn AsyncWrite + Send + Unpin>;

/// The streams, as far as they were asked for.
pub struct Streams {
    /// Standard input.
    pub stdin: Option<Input>,
    /// Standard output.
    pub stdout: Option<Output>,
    /// Standard error.
    pub stderr: Option<Output>,
    /// Sizes of the terminal.
    pub sizes: Option<Sizes>,
}

/// A client whose streams are open.
pub(crate) struct Client {
    pub streams: Streams,
    /// For how it ended, in the words of the protocol.
    pub outcome: Outgoing,
    pub protocol: &'static str,
    pub link: Link,
}

/// Sizes that a terminal is to have, one after the other.
pub struct Sizes(pub(crate) BufReader<Input>);

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Size {
    /// Columns.
    pub width: u16,
    /// Lines.
    pub height: u16,
}

impl Sizes {
    /// As a client says them: objects with a `Width` and a `Height`.
    pub fn new(said: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Self(BufReader::new(Box::new(said)))
    }

    /// The next size; `None` when there will be no other.
    pub async fn next(&mut self) -> Option<Size> {
        let mut text = Vec::new();
        // Each is an object without others in it.
        (&mut self.0).take(SIZE_BYTES_MAX).read_until(b'}', &mut text).await.ok()?;
        serde_json::from_slice(&text).ok()
    }
}

/// Agrees to speak with a client about a command, or refuses. The streams are there once the answer is sent and the client has
/// opened them; if it does not, there are none.
pub(crate) fn accept(
    headers: &HeaderMap,
    upgrade: OnUpgrade,
    wanted: Wanted,
) -> (Response<String>, impl Future<Output = Option<Client>> + Send + use<>) {
    let (answer, over) = if upgrade::is_websocket(headers) {
        match upgrade::websocket_protocol(headers, &CHANNELS) {
            Some(protocol) => (websocket::handshake(headers, protocol), Some(protocol)),
            None => (unknown(&upgrade::listed(headers, &SEC_WEBSOCKET_PROTOCOL), &CHANNELS), None),
        }
    } else if upgrade::is_spdy(headers) {
        let offered = upgrade::listed(headers, &STREAM_PROTOCOL);
        if offered.contains(&V4) {
            (upgrade::agreed(SPDY, &[(STREAM_PROTOCOL, V4)]), Some(SPDY))
        } else {
            (unknown(&offered, &[V4]), None)
        }
    } else {
        (refusal(StatusCode::BAD_REQUEST, "Upgrade request required"), None)
    };
    let over = over.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS);
    let streams = async move {
        let over = over?;
        let connection = TokioIo::new(upgrade.await.ok()?);
        if over == SPDY {
            let (session, mut link) = Session::new(connection);
            let opened = tokio::time::timeout(OPENING_MAX, opened(session, wanted));
            let (mut streams, outcome) = opened.await.ok()??;
            streams.stdin = streams.stdin.map(|said| link.listen_to(said));
            return Some(Client { streams, outcome, protocol: V4, link });
        }
        Some(channels(connection, wanted, over).await)
    };
    (answer, streams)
}

/// A client that speaks none of ours.
pub(crate) fn unknown(offered: &[&str], known: &[&str]) -> Response<String> {
    let why = format!("unable to negotiate protocol: client supports {offered:?}, server accepts {known:?}");
    refusal(StatusCode::FORBIDDEN, why)
}

async fn channels<S>(connection: S, wanted: Wanted, protocol: &'static str) -> Client
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let readable: Vec<u8> = [(STDIN, wanted.stdin), (RESIZE, wanted.tty)]
        .into_iter()
        .filter_map(|(channel, is)| is.then_some(channel))
        .collect();
    let (mut channels, mut link) = Channels::new(connection, &readable, protocol).await;
    let streams = Streams {
        stdin: channels.take(STDIN).map(|said| link.listen_to(Box::new(said))),
        stdout: wanted.stdout.then(|| Box::new(channels.outgoing(STDOUT)) as Output),
        stderr: wanted.stderr.then(|| Box::new(channels.outgoing(STDERR)) as Output),
        sizes: channels.take(RESIZE).map(Sizes::new),
    };
    let mut first = channels.outgoing(if wanted.stdout { STDOUT } else { ERROR });
    // Some clients wait for a first message, though it says nothing. One who is gone does not.
    let _ = first.write(&[]).await;
    Client { streams, outcome: channels.outgoing(ERROR), protocol, link }
}

/// The streams that a client opens, all of them, and the one for the outcome.
async fn opened(mut session: Session, wanted: Wanted) -> Option<(Streams, Outgoing)> {
    let (mut stdin, mut stdout, mut stderr, mut sizes, mut outcome) = (None, None, None, None, None);
    while outcome.is_none()
        || (wanted.stdin && stdin.is_none())
        || (wanted.stdout && stdout.is_none())
        || (wanted.stderr && stderr.is_none())
        || (wanted.tty && sizes.is_none())
    {
        let stream = session.accept().await?;
        match stream.headers.get("streamtype") {
            "stdin" => stdin = Some(Box::new(stream.incoming) as Input),
            "stdout" => stdout = Some(Box::new(stream.outgoing) as Output),
            "stderr" => stderr = Some(Box::new(stream.outgoing) as Output),
            "resize" => sizes = Some(Sizes::new(stream.incoming)),
            "error" => outcome = Some(stream.outgoing),
            other => tracing::debug!(other, "a stream of no known type"),
        }
    }
    Some((Streams { stdin, stdout, stderr, sizes }, outcome?))
}

/// Opens the streams of a command that somebody else runs; also what it says of how it ended, and of each output.
pub(crate) async fn open(mut session: Session, wanted: Wanted) -> Option<Far> {
    let mut stream = async |kind: &str, wanted: bool| {
        if !wanted {
            return Some(None);
        }
        session.open(Headers(vec![("streamtype".to_owned(), kind.to_owned())])).await.map(Some)
    };
    // In the order in which Kubernetes' own clients do it.
    let outcome = stream("error", true).await??.incoming;
    let stdin = stream("stdin", wanted.stdin).await?.map(|stream| stream.outgoing);
    let stdout = stream("stdout", wanted.stdout).await?.map(|stream| stream.incoming);
    let stderr = stream("stderr", wanted.stderr).await?.map(|stream| stream.incoming);
    let sizes = stream("resize", wanted.tty).await?.map(|stream| stream.outgoing);
    Some(Far { stdin, stdout, stderr, sizes, outcome, session })
}

/// The same streams from the client's side.
#[derive(Debug)]
pub(crate) struct Far {
    pub stdin: Option<Outgoing>,
    pub stdout: Option<Incoming>,
    pub stderr: Option<Incoming>,
    pub sizes: Option<Outgoing>,
    pub outcome: Incoming,
    /// Held until the end: who has nothing more to say would be taken for gone.
    pub session: Session,
}

/// How a command ended, in the words of a protocol.
pub(crate) fn told(outcome: &Result<i32, String>, protocol: &str) -> String {
    let status = status(outcome);
    if [V5, V4, V4_TEXT].contains(&protocol) {
        return status.to_string();
    }
    status["message"].as_str().unwrap_or_default().to_owned()
}

/// How a command ended, in the words by which clients know it.
///
/// An error is why it did not run, or why nobody knows how it ended.
fn status(outcome: &Result<i32, String>) -> Value {
    match outcome {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(why) => json!({
            "metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500,
            "message": format!("Internal error occurred: {why}"),
            "details": {"causes": [{"message": why}]},
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipes;

    #[tokio::test]
    async fn sizes_are_read_however_they_are_parted() {
        let (feed, incoming) = pipes::incoming();
        let mut sizes = Sizes::new(incoming);
        for text in ["{\"Width\":80,\"Hei", "ght\":24}\n{\"Width\":1,\"Height\":2}", "\n", "nonsense"] {
            feed.send(Ok(text.into())).await.expect("taken");
        }
        drop(feed);
        assert_eq!(sizes.next().await, Some(Size { width: 80, height: 24 }));
        assert_eq!(sizes.next().await, Some(Size { width: 1, height: 2 }));
        assert_eq!(sizes.next().await, None);
    }

    #[test]
    fn clients_learn_the_exit_code() {
        assert_eq!(status(&Ok(0))["status"], "Success");
        let failed = status(&Ok(3));
        assert_eq!(
            (&failed["reason"], &failed["details"]["causes"][0]["message"]),
            (&json!("NonZeroExitCode"), &json!("3"))
        );
        assert_eq!(status(&Err("no such program".to_owned()))["message"], "Internal error occurred: no such program");
        assert!(told(&Ok(0), V4_TEXT).contains("Success"));
        assert_eq!(told(&Ok(0), V1), "", "those of old hear of failures alone");
        assert_eq!(told(&Ok(3), ""), "command terminated with non-zero exit code: exit status 3");
    }
}
