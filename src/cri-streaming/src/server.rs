//! The runtime's part: addresses that are good for one connection, and what happens at them.

use std::{
    collections::HashMap,
    io,
    net::{Ipv4Addr, SocketAddr},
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
use net_utils::accept;
use parking_lot::Mutex;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    time::Instant,
};
use tonic::Status;

use crate::{
    command::{self, Client, Streams, Wanted},
    forward,
    upgrade::refusal,
};

/// How long an address is good.
const TICKET_AGE_MAX: Duration = Duration::from_secs(60);
/// Addresses that were given out and not used.
const TICKETS_MAX: usize = 1000;

/// Who runs what the streams belong to.
pub trait Host: Send + Sync + 'static {
    /// Runs a command in a container; resolves with its exit code. Dropped when the client is gone, which does not end the
    /// command.
    ///
    /// An error says why it did not run.
    fn exec(self: Arc<Self>, asked: v1::ExecRequest, streams: Streams) -> BoxFuture<'static, Result<i32, String>>;

    /// Connects a client with a container's own program, until that ends. Dropped when the client is gone.
    ///
    /// An error says why it cannot be.
    fn attach(self: Arc<Self>, asked: v1::AttachRequest, streams: Streams) -> BoxFuture<'static, Result<(), String>>;

    /// Connects to a port of a pod, as its own containers would at `localhost`.
    fn dial(self: Arc<Self>, sandbox_id: String, port: u16) -> BoxFuture<'static, io::Result<TcpStream>>;
}

/// Gives out addresses, and serves them.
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
    /// Opens a port of this machine's own. Connections queue until it is [served](Self::serve).
    ///
    /// # Errors
    /// When there is none.
    pub fn bind(entropy: SharedEntropy) -> io::Result<(Arc<Self>, TcpListener)> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = listener.local_addr()?;
        Ok((Arc::new(Self { address, entropy, tickets: Mutex::default() }), listener))
    }

    /// Where a command is run, once.
    ///
    /// # Errors
    /// When nothing is to be run, or no stream is wanted.
    pub fn exec(&self, asked: v1::ExecRequest) -> Result<v1::ExecResponse, Status> {
        if asked.cmd.is_empty() {
            return Err(Status::invalid_argument("the command is empty"));
        }
        check(&asked.container_id, &Wanted::from(&asked))?;
        self.ticket("exec", Ticket::Exec(asked)).map(|url| v1::ExecResponse { url })
    }

    /// Where a container's own program is spoken to, once.
    ///
    /// # Errors
    /// When no stream is wanted.
    pub fn attach(&self, asked: v1::AttachRequest) -> Result<v1::AttachResponse, Status> {
        check(&asked.container_id, &Wanted::from(&asked))?;
        self.ticket("attach", Ticket::Attach(asked)).map(|url| v1::AttachResponse { url })
    }

    /// Where ports of a pod are reached, by one client.
    ///
    /// # Errors
    /// When no pod is named.
    pub fn port_forward(&self, asked: v1::PortForwardRequest) -> Result<v1::PortForwardResponse, Status> {
        if asked.pod_sandbox_id.is_empty() {
            return Err(Status::invalid_argument("missing required pod_sandbox_id"));
        }
        self.ticket("portforward", Ticket::PortForward(asked)).map(|url| v1::PortForwardResponse { url })
    }

    fn ticket(&self, kind: &str, ticket: Ticket) -> Result<String, Status> {
        let mut secret = [0; 16];
        self.entropy.fill(&mut secret);
        let secret: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        let url = format!("http://{}/{kind}/{secret}", self.address);
        let mut tickets = self.tickets.lock();
        tickets.retain(|_, (since, _)| since.elapsed() < TICKET_AGE_MAX);
        if tickets.len() >= TICKETS_MAX {
            return Err(Status::resource_exhausted("maximum number of in-flight requests exceeded"));
        }
        tickets.insert(format!("/{kind}/{secret}"), (Instant::now(), ticket));
        Ok(url)
    }

    fn redeem(&self, path: &str) -> Option<Ticket> {
        let (since, ticket) = self.tickets.lock().remove(path)?;
        (since.elapsed() < TICKET_AGE_MAX).then_some(ticket)
    }

    /// Serves the addresses that were given out, for ever.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, host: Arc<impl Host>) {
        accept(listener, |connection, _| {
            let (server, host) = (self.clone(), host.clone());
            tokio::spawn(async move {
                let service = service_fn(|request| {
                    let answer = server.answer(request, host.clone()).map(|text| Full::new(Bytes::from(text)));
                    async { Ok::<_, std::convert::Infallible>(answer) }
                });
                // What is typed shall be seen.
                let _ = connection.set_nodelay(true);
                let served = http1::Builder::new().serve_connection(TokioIo::new(connection), service);
                if let Err(error) = served.with_upgrades().await {
                    tracing::debug!(%error, "a connection for streams ended");
                }
            });
        })
        .await;
    }

    fn answer(&self, mut request: Request<Incoming>, host: Arc<impl Host>) -> Response<String> {
        let upgrade = hyper::upgrade::on(&mut request);
        let headers = request.headers();
        match self.redeem(request.uri().path()) {
            Some(Ticket::Exec(asked)) => {
                let wanted = Wanted::from(&asked);
                converse(headers, upgrade, wanted, move |streams| host.exec(asked, streams))
            }
            Some(Ticket::Attach(asked)) => {
                let wanted = Wanted::from(&asked);
                converse(headers, upgrade, wanted, move |streams| {
                    let attached = host.attach(asked, streams);
                    Box::pin(async move { attached.await.map(|()| 0) })
                })
            }
            Some(Ticket::PortForward(v1::PortForwardRequest { pod_sandbox_id, port })) => {
                let ports = port.into_iter().filter_map(|port| u16::try_from(port).ok()).collect();
                let dial = Arc::new(move |port| host.clone().dial(pod_sandbox_id.clone(), port));
                let (answer, forwarding) = forward::accept(headers, upgrade, ports, dial);
                tokio::spawn(forwarding);
                answer
            }
            None => refusal(StatusCode::NOT_FOUND, "there is nothing here (any more): each address is good once"),
        }
    }
}

/// Lets a client speak with what `run` runs, and tells it how that ended.
fn converse(
    headers: &HeaderMap,
    upgrade: OnUpgrade,
    wanted: Wanted,
    run: impl FnOnce(Streams) -> BoxFuture<'static, Result<i32, String>> + Send + 'static,
) -> Response<String> {
    let (answer, client) = command::accept(headers, upgrade, wanted);
    tokio::spawn(async move {
        let Some(Client { streams, mut outcome, protocol, link }) = client.await else { return };
        let told = tokio::select! {
            ended = run(streams) => command::told(&ended, protocol),
            () = link.lost() => return,
        };
        // Whoever is gone does not hear it.
        let _ = outcome.write_all(told.as_bytes()).await;
        let _ = outcome.shutdown().await;
        drop(outcome);
        link.ended().await;
    });
    answer
}

fn check(container_id: &str, wanted: &Wanted) -> Result<(), Status> {
    let wrong = if container_id.is_empty() {
        "missing required container_id"
    } else if wanted.tty && wanted.stderr {
        "tty and stderr cannot both be true"
    } else if !wanted.stdin && !wanted.stdout && !wanted.stderr {
        "one of stdin, stdout, or stderr must be set"
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(wrong))
}

impl From<&v1::ExecRequest> for Wanted {
    fn from(asked: &v1::ExecRequest) -> Self {
        let v1::ExecRequest { stdin, stdout, stderr, tty, .. } = *asked;
        Self { stdin, stdout, stderr, tty }
    }
}

impl From<&v1::AttachRequest> for Wanted {
    fn from(asked: &v1::AttachRequest) -> Self {
        let v1::AttachRequest { stdin, stdout, stderr, tty, .. } = *asked;
        Self { stdin, stdout, stderr, tty }
    }
}
