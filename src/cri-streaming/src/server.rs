//! The runtime's side: issuing single-use streaming URLs and serving them.

use std::{
    collections::HashMap,
    future::pending,
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use component_base::SharedEntropy;
use cri::v1;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use net_utils::{accept, connections::ConnectionLimiter};
use parking_lot::Mutex;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    time::Instant,
};
use tonic::Status;

use crate::{
    command::{self, Client, StreamOptions, Streams},
    port_forward,
    upgrade::error_response,
};

/// How long an issued URL stays valid.
const TICKET_TTL: Duration = Duration::from_secs(60);
/// Maximum URLs that are issued but not yet used.
const TICKETS_MAX: usize = 1000;

/// The container operations that a [`StreamingServer`] delegates to the runtime.
pub trait StreamingRuntime: Send + Sync + 'static {
    /// Runs a command in a container and resolves with its exit code. The future is dropped if the client disconnects,
    /// which does not terminate the command.
    ///
    /// `Err` holds the message for the client if the command could not be run.
    fn exec(self: Arc<Self>, request: v1::ExecRequest, streams: Streams) -> BoxFuture<'static, Result<i32, String>>;

    /// Attaches the streams to a container's main process until it exits. The future is dropped if the client
    /// disconnects.
    ///
    /// `Err` holds the message for the client if attaching failed.
    fn attach(self: Arc<Self>, request: v1::AttachRequest, streams: Streams) -> BoxFuture<'static, Result<(), String>>;

    /// Connects to a Pod's port, as its containers would through `localhost`.
    fn dial(self: Arc<Self>, sandbox_id: String, port: u16) -> BoxFuture<'static, io::Result<TcpStream>>;
}

/// Issues single-use URLs for the CRI `Exec`, `Attach` and `PortForward` calls, and serves them.
#[derive(Debug)]
pub struct StreamingServer {
    address: SocketAddr,
    entropy: SharedEntropy,
    tickets: Mutex<HashMap<String, (Instant, Ticket)>>,
}

#[derive(Debug)]
enum Ticket {
    Exec(v1::ExecRequest),
    Attach(v1::AttachRequest),
    PortForward(v1::PortForwardRequest),
}

impl StreamingServer {
    /// Binds a free loopback port. Connections queue until [`Self::serve`] runs.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub fn bind(entropy: SharedEntropy) -> io::Result<(Arc<Self>, TcpListener)> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = listener.local_addr()?;
        Ok((Arc::new(Self { address, entropy, tickets: Mutex::default() }), listener))
    }

    /// Issues the URL for an `Exec` call.
    ///
    /// # Errors
    /// Fails if the command, container ID or stream options are invalid, or too many URLs are outstanding.
    pub fn exec(&self, request: v1::ExecRequest) -> Result<v1::ExecResponse, Status> {
        if request.cmd.is_empty() {
            return Err(Status::invalid_argument("the command is empty"));
        }
        validate(&request.container_id, &StreamOptions::from(&request))?;
        self.ticket("exec", Ticket::Exec(request)).map(|url| v1::ExecResponse { url })
    }

    /// Issues the URL for an `Attach` call.
    ///
    /// # Errors
    /// Fails if the container ID or stream options are invalid, or too many URLs are outstanding.
    pub fn attach(&self, request: v1::AttachRequest) -> Result<v1::AttachResponse, Status> {
        validate(&request.container_id, &StreamOptions::from(&request))?;
        self.ticket("attach", Ticket::Attach(request)).map(|url| v1::AttachResponse { url })
    }

    /// Issues the URL for a `PortForward` call.
    ///
    /// # Errors
    /// Fails if the sandbox ID is empty or too many URLs are outstanding.
    pub fn port_forward(&self, request: v1::PortForwardRequest) -> Result<v1::PortForwardResponse, Status> {
        if request.pod_sandbox_id.is_empty() {
            return Err(Status::invalid_argument("missing required pod_sandbox_id"));
        }
        self.ticket("portforward", Ticket::PortForward(request)).map(|url| v1::PortForwardResponse { url })
    }

    fn ticket(&self, kind: &str, ticket: Ticket) -> Result<String, Status> {
        let mut secret = [0; 16];
        self.entropy.fill(&mut secret);
        let secret: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        let url = format!("http://{}/{kind}/{secret}", self.address);
        let mut tickets = self.tickets.lock();
        tickets.retain(|_, (issued_at, _)| issued_at.elapsed() < TICKET_TTL);
        if tickets.len() >= TICKETS_MAX {
            return Err(Status::resource_exhausted("maximum number of in-flight requests exceeded"));
        }
        tickets.insert(format!("/{kind}/{secret}"), (Instant::now(), ticket));
        Ok(url)
    }

    fn redeem(&self, path: &str) -> Option<Ticket> {
        let (issued_at, ticket) = self.tickets.lock().remove(path)?;
        (issued_at.elapsed() < TICKET_TTL).then_some(ticket)
    }

    /// Serves the issued URLs until the future is dropped.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, runtime: Arc<impl StreamingRuntime>) {
        let limiter = ConnectionLimiter::default();
        accept(listener, |stream, peer| {
            let (server, runtime, connection) = (self.clone(), runtime.clone(), limiter.admit(peer.ip()));
            tokio::spawn(async move {
                // A valid request upgrades the connection at once, so none counts as activity.
                let service = service_fn(|request| {
                    let response = server.handle(request, runtime.clone()).map(|text| Full::new(Bytes::from(text)));
                    async { Ok::<_, std::convert::Infallible>(response) }
                });
                // Interactive sessions need keystrokes sent immediately.
                let _ = stream.set_nodelay(true);
                let http = pin!(http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades());
                let served = connection.drive(http, http1::UpgradeableConnection::graceful_shutdown, pending());
                if let Some(Err(error)) = connection.until_evicted(served).await {
                    tracing::debug!(%error, "streaming connection failed");
                }
            });
        })
        .await;
    }

    fn handle(&self, mut request: Request<Incoming>, runtime: Arc<impl StreamingRuntime>) -> Response<String> {
        let upgrade = hyper::upgrade::on(&mut request);
        let headers = request.headers();
        match self.redeem(request.uri().path()) {
            Some(Ticket::Exec(call)) => {
                let options = StreamOptions::from(&call);
                serve_command(headers, upgrade, options, move |streams| runtime.exec(call, streams))
            }
            Some(Ticket::Attach(call)) => {
                let options = StreamOptions::from(&call);
                serve_command(headers, upgrade, options, move |streams| {
                    let attached = runtime.attach(call, streams);
                    Box::pin(async move { attached.await.map(|()| 0) })
                })
            }
            Some(Ticket::PortForward(v1::PortForwardRequest { pod_sandbox_id, port })) => {
                let ports = port.into_iter().filter_map(|port| u16::try_from(port).ok()).collect();
                let dial = Arc::new(move |port| runtime.clone().dial(pod_sandbox_id.clone(), port));
                let (response, forwarding) = port_forward::accept(headers, upgrade, ports, dial);
                tokio::spawn(forwarding);
                response
            }
            None => error_response(
                StatusCode::NOT_FOUND,
                "unknown or expired streaming URL: each URL can be used only once",
            ),
        }
    }
}

/// Upgrades the connection, passes the streams to `run`, and sends its exit status to the client.
fn serve_command(
    headers: &HeaderMap,
    upgrade: OnUpgrade,
    options: StreamOptions,
    run: impl FnOnce(Streams) -> BoxFuture<'static, Result<i32, String>> + Send + 'static,
) -> Response<String> {
    let (response, client) = command::accept(headers, upgrade, options);
    tokio::spawn(async move {
        let Some(Client { streams, mut error_stream, protocol, connection_task }) = client.await else { return };
        let status = tokio::select! {
            result = run(streams) => command::encode_status(&result, protocol),
            () = connection_task.disconnected() => return,
        };
        // Errors only mean that the client has disconnected.
        let _ = error_stream.write_all(status.as_bytes()).await;
        let _ = error_stream.shutdown().await;
        drop(error_stream);
        connection_task.closed().await;
    });

    response
}

fn validate(container_id: &str, options: &StreamOptions) -> Result<(), Status> {
    let message = if container_id.is_empty() {
        "missing required container_id"
    } else if options.tty && options.stderr {
        "tty and stderr cannot both be true"
    } else if !options.stdin && !options.stdout && !options.stderr {
        "one of stdin, stdout, or stderr must be set"
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(message))
}

impl From<&v1::ExecRequest> for StreamOptions {
    fn from(request: &v1::ExecRequest) -> Self {
        let v1::ExecRequest { stdin, stdout, stderr, tty, .. } = *request;
        Self { stdin, stdout, stderr, tty }
    }
}

impl From<&v1::AttachRequest> for StreamOptions {
    fn from(request: &v1::AttachRequest) -> Self {
        let v1::AttachRequest { stdin, stdout, stderr, tty, .. } = *request;
        Self { stdin, stdout, stderr, tty }
    }
}
