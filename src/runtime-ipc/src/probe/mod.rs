//! HTTP and TCP probes of Wasm containers, without a TCP connection per probe.
//!
//! The kubelet keeps one connection to the runtime. Both sides write batches, so probes that are due together share their
//! syscalls and wake-ups. Responses carry their request's ID and arrive in any order, so a slow guest delays no other.

mod client;
mod server;

use std::path::{Path, PathBuf};

pub use client::Client;
pub use server::Listener;

const BATCH_BYTES_MAX: usize = 16 << 20;

/// Returns the path of the probe socket of the runtime that serves CRI at `cri_socket`.
pub fn socket_path(cri_socket: &Path) -> PathBuf {
    cri_socket.with_extension("probe")
}

/// One probe of a port on the Pod's IP.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Request {
    /// The CRI container ID.
    #[prost(string, tag = "1")]
    pub container_id: String,
    /// The container port.
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// The runtime cancels the probe after this time.
    #[prost(uint64, tag = "3")]
    pub timeout_ms: u64,
    /// The target of a `GET` request. `None` for a TCP probe.
    #[prost(string, optional, tag = "4")]
    pub path: Option<String>,
    /// All headers of the request.
    #[prost(message, repeated, tag = "5")]
    pub headers: Vec<Header>,
}

/// An HTTP header.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Header {
    /// The field name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The field value.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// The result of a probe.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Response {
    /// An [`Outcome`].
    #[prost(enumeration = "Outcome", tag = "1")]
    pub outcome: i32,
    /// The HTTP status code.
    #[prost(uint32, tag = "2")]
    pub status: u32,
    /// The `Location` header.
    #[prost(string, optional, tag = "3")]
    pub location: Option<String>,
}

/// How a probe ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Outcome {
    /// The runtime does not serve this port for the container, so the kubelet must connect over TCP.
    Unsupported = 0,
    /// The port is open and, for an HTTP probe, the guest has responded.
    Completed = 1,
    /// The port is closed.
    Refused = 2,
    /// The response was cut short.
    Aborted = 3,
    /// The request's timeout expired.
    TimedOut = 4,
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Self {
        Self { outcome: outcome.into(), ..Self::default() }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

/// A request from the kubelet or a response from the runtime.
#[derive(Clone, PartialEq, prost::Message)]
struct Entry {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, optional, tag = "2")]
    request: Option<Request>,
    #[prost(message, optional, tag = "3")]
    response: Option<Response>,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::future::join_all;
    use prost::Message;
    use tokio::net::UnixListener;

    use super::*;
    use crate::frame::read_frame;

    fn start_client(path: &Path) -> Arc<Client> {
        let client = Arc::new(Client::new(path.to_owned()));
        let driver = client.clone();
        tokio::spawn(async move { driver.run().await });
        client
    }

    fn request(port: u32) -> Request {
        Request { port, timeout_ms: 600_000, ..Request::default() }
    }

    /// Returns the port as the status. Port 0 never responds.
    async fn echo(request: Request) -> Response {
        if request.port == 0 {
            std::future::pending::<()>().await;
        }
        Response { status: request.port, ..Outcome::Completed.into() }
    }

    #[tokio::test]
    async fn stalled_probe_times_out_without_blocking_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("probe");
        tokio::spawn(Listener::bind(&path).unwrap().serve(echo));
        let client = start_client(&path);

        let others = join_all((1..=300).map(|port| client.probe(request(port))));
        tokio::select! {
            biased;
            response = client.probe(request(0)) => panic!("unexpected response: {response:?}"),
            responses = others => assert!(responses.into_iter().map(|it| it.unwrap().status).eq(1..=300)),
        }

        let response = client.probe(Request { timeout_ms: 1, ..request(0) }).await;
        assert_eq!(response, Some(Outcome::TimedOut.into()));
    }

    #[tokio::test]
    async fn concurrent_probes_share_a_batch_and_fail_when_the_runtime_exits() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("probe");
        let client = start_client(&path);
        assert_eq!(client.probe(request(1)).await, None, "nothing listens yet");

        let listener = UnixListener::bind(&path).unwrap();
        let runtime = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            Batch::decode(read_frame(&mut stream, BATCH_BYTES_MAX).await.unwrap()).unwrap()
        };
        let (batch, responses) = tokio::join!(runtime, join_all((1..=20).map(|port| client.probe(request(port)))));
        assert_eq!((batch.entries.len(), responses), (20, vec![None; 20]));

        tokio::spawn(Listener::bind(&path).unwrap().serve(echo));
        assert_eq!(client.probe(request(7)).await.map(|response| response.status), Some(7));
    }
}
