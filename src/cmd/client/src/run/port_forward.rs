//! Forwards a local port to a Service's Pods through the API server, with one WebSocket per connection.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use cli_base::output::print_hint;
use futures::{SinkExt, StreamExt};
use http::{Request, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kube::{Client, client::Body};
use rollout::Backend;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{self, Message, handshake::client::generate_key, protocol::Role},
};

/// Every message starts with its channel. The first two bytes on each channel are the port number.
const PROTOCOL: &str = "v4.channel.k8s.io";
const DATA_CHANNEL: u8 = 0;
const ERROR_CHANNEL: u8 = 1;
/// How long a response may continue after the client has closed its side. The protocol has no half-close.
const LINGER: Duration = Duration::from_secs(10);
/// Maximum number of concurrent connections. Each takes two file descriptors; further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Upgrade(#[from] hyper::Error),
    #[error(transparent)]
    WebSocket(#[from] tungstenite::Error),
    /// A message from the API server or the kubelet.
    #[error("{0}")]
    Remote(String),
}

/// A listener on 127.0.0.1. Dropping it closes the listener and its connections.
pub struct PortForward {
    /// The address that it listens on.
    pub address: SocketAddr,
    _task: JoinSet<()>,
}

impl PortForward {
    /// Listens on `port`, or on a free port if that is 0, and balances connections over `backends`. `client` must use
    /// HTTP/1.1.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub async fn start(
        client: Client,
        namespace: String,
        port: u16,
        backends: watch::Receiver<Vec<Backend>>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let address = listener.local_addr()?;
        let mut task = JoinSet::new();
        task.spawn(serve(listener, client, namespace, backends));
        Ok(Self { address, _task: task })
    }
}

async fn serve(listener: TcpListener, client: Client, namespace: String, mut backends: watch::Receiver<Vec<Backend>>) {
    let mut connections = JoinSet::new();
    for turn in 0_usize.. {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }

        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => return print_hint(&format!("warning: stopped forwarding connections: {error}")),
        };

        // Like the service proxy, hold the connection until a Pod is ready.
        let ready = backends.wait_for(|backends| !backends.is_empty()).await;
        let Ok(Backend { pod, port }) = ready.map(|backends| backends[turn % backends.len()].clone()) else { return };
        let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/portforward?ports={port}");
        let client = client.clone();
        connections.spawn(async move {
            if let Err(error) = async { relay(stream, connect(&client, &path, PROTOCOL).await?).await }.await {
                print_hint(&format!("warning: failed to forward a connection to {pod}: {error}"));
            }
        });
    }
}

/// Opens a WebSocket to a Pod's subresource. `client` must use HTTP/1.1.
pub async fn connect(
    client: &Client,
    path: &str,
    protocol: &str,
) -> Result<WebSocketStream<TokioIo<Upgraded>>, ForwardError> {
    let request = Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, generate_key())
        .header(header::SEC_WEBSOCKET_PROTOCOL, protocol)
        .body(Body::empty())?;
    let response = client.send(request).await?;

    let code = response.status();
    if code != StatusCode::SWITCHING_PROTOCOLS {
        let body = response.into_body().collect_bytes().await?;
        let status = serde_json::from_slice::<kube::core::Status>(&body);
        return Err(ForwardError::Remote(status.map_or_else(|_| code.to_string(), |status| status.message)));
    }

    let upgraded = TokioIo::new(hyper::upgrade::on(response).await?);
    Ok(WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await)
}

/// Relays until either side closes. Errors of the local connection only mean that the client has disconnected.
async fn relay(mut stream: TcpStream, socket: WebSocketStream<TokioIo<Upgraded>>) -> Result<(), ForwardError> {
    let _ = stream.set_nodelay(true);
    let (mut reader, mut writer) = stream.split();
    let (mut sink, mut messages) = socket.split();

    let upload = async {
        let mut buffer = vec![DATA_CHANNEL; 32 << 10];
        while let Ok(length @ 1..) = reader.read(&mut buffer[1..]).await {
            // The Pod may close its side early, with the response still in flight.
            if sink.send(Message::binary(buffer[..=length].to_vec())).await.is_err() {
                return std::future::pending().await;
            }
        }
        tokio::time::sleep(LINGER).await;
    };

    let download = async {
        let mut header_bytes = [size_of::<u16>(); 2];
        while let Some(message) = messages.next().await {
            let bytes = match message? {
                Message::Binary(bytes) => bytes,
                Message::Close(_) => break,
                _ => continue,
            };
            let &[channel @ (DATA_CHANNEL | ERROR_CHANNEL), ref payload @ ..] = &bytes[..] else { continue };
            let remaining = &mut header_bytes[usize::from(channel)];
            let (header, payload) = payload.split_at(payload.len().min(*remaining));
            *remaining -= header.len();

            if channel == ERROR_CHANNEL && !payload.is_empty() {
                return Err(ForwardError::Remote(String::from_utf8_lossy(payload).into_owned()));
            }
            if writer.write_all(payload).await.is_err() {
                break;
            }
        }
        Ok(())
    };

    tokio::select! {
        () = upload => Ok(()),
        result = download => result,
    }
}
