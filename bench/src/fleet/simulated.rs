//! Simulated sites: the memory and CPU of an idle hub, and the time in which all reconnect after it is killed.
//!
//! Each enrolls, and keeps a session, a reverse tunnel and the pings of a real site. It sends one report for each session.

use std::{fs, future::ready, io, sync::Arc, time::Duration};

use ::fleet::protocol::{ALPN, ENROLL_PATH, INSTANCE_HEADER, REPORT_PATH, SESSION_PATH};
use component_base::Backoff;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Request, Response, header, request};
use http_body_util::BodyExt;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use net_utils::tls::TrustBundle;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::{ClientConfig, pki_types::PrivateKeyDer};
use serde_json::json;
use tokio::{
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_rustls::TlsConnector;
use tower::BoxError;

use super::{CHANNEL, Hub};
use crate::{Arguments, error::BenchError, report::Report};

/// Those of a real site.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
const PING_INTERVAL: Duration = Duration::from_secs(60);
const CONCURRENT_ENROLLMENTS: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(600);

type Sender = http2::SendRequest<String>;

pub async fn measure(arguments: &Arguments, hub: &mut Hub<'_>, report: &mut Report) -> Result<(), BenchError> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).map_err(|error| failed(error.into()))?;
    let read = |path| fs::read_to_string(&path).map_err(BenchError::file(path));
    let token = read(hub.token_file())?;
    let cas = TrustBundle::from_pem(read(hub.dir.path().join("hub/server/pki/ca.crt"))?)
        .map_err(|error| failed(error.into()))?;

    let count = arguments.simulated_sites;
    let enrollments = stream::iter(0..count).map(|number| Site::enroll(number, cas.clone(), token.trim()));
    let sites: Vec<_> = enrollments.buffer_unordered(CONCURRENT_ENROLLMENTS).try_collect().await.map_err(failed)?;

    // This counts the sessions that have ever been established.
    let sessions = watch::Sender::new(0);
    let mut tasks = JoinSet::new();
    for site in sites {
        tasks.spawn(site.run(sessions.clone()));
    }
    let reach = async |total: usize| {
        let reached =
            timeout(CONNECT_TIMEOUT, sessions.subscribe().wait_for(|sessions| *sessions >= total)).await.is_ok();
        reached
            .then_some(())
            .ok_or_else(|| BenchError::Other(format!("only {} sessions of {total}", *sessions.borrow())))
    };
    reach(count).await?;

    let processes = hub.processes();
    processes.settled_usage(arguments).await;
    let cpu = processes.cpu_share(Duration::from_secs(arguments.idle_seconds)).await;
    let usage = processes.usage();
    report.record(format!("fleet: idle hub of {count} sites: CPU"), "% of a core", cpu * 100.0);
    report.record(format!("fleet: idle hub of {count} sites: memory"), "MB", usage.memory / 1e6);
    report.record(format!("fleet: idle hub of {count} sites: anonymous memory"), "MB", usage.anonymous_memory / 1e6);

    let before = *sessions.borrow();
    let started = Instant::now();
    hub.restart().await?;
    reach(before + count).await?;
    report.record(format!("fleet: {count} sites reconnect to a killed hub"), "s", started.elapsed().as_secs_f64());
    Ok(())
}

struct Site {
    name: String,
    tls: Arc<ClientConfig>,
}

impl Site {
    async fn enroll(number: usize, cas: Arc<TrustBundle>, token: &str) -> Result<Self, BoxError> {
        let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(["site".to_owned()])?;
        let key = PrivateKeyDer::try_from(signing_key.serialize_der())?;
        let mut tls = cas.client_config().with_client_auth_cert(vec![cert.der().clone()], key)?;
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let site = Self { name: format!("site-{number}"), tls: Arc::new(tls) };

        let request = Request::post(url(ENROLL_PATH)).header(header::AUTHORIZATION, format!("Bearer {token}"));
        let enrollment = json!({"name": site.name, "mayRename": false});
        call(&mut site.connect().await?, request, enrollment.to_string()).await?;
        Ok(site)
    }

    async fn run(self, sessions: watch::Sender<usize>) {
        let mut backoff = BACKOFF;
        loop {
            if let Ok(session) = self.open_session().await {
                sessions.send_modify(|count| *count += 1);
                session.await;
                backoff.reset();
            }
            backoff.wait().await;
        }
    }

    /// Returns a future that ends with the session.
    async fn open_session(&self) -> Result<impl Future<Output = ()> + use<>, BoxError> {
        let mut sender = self.connect().await?;
        let session = Request::get(url(&format!("{SESSION_PATH}{}", self.name))).header(INSTANCE_HEADER, &self.name);
        let mut assignments = call(&mut sender, session, String::new()).await?.into_body();
        assignments.frame().await.ok_or("the session has ended")??;

        let channel =
            json!({"channel": CHANNEL, "state": "Empty", "message": "the hub has no version of this channel"});
        let report = json!({"version": "v1.36.0", "architectures": ["arm64"], "channels": [channel]});
        call(&mut sender, Request::put(url(REPORT_PATH)), report.to_string()).await?;
        let tunnel =
            hyper::upgrade::on(call(&mut sender, Request::connect(reverse_tunnel::AUTHORITY), String::new()).await?)
                .await?;

        Ok(async move {
            let _open = (sender, assignments);
            let refuse = || ready(Err::<TcpStream, _>(io::ErrorKind::ConnectionRefused.into()));
            let _ = reverse_tunnel::serve_with(Box::new(TokioIo::new(tunnel)), refuse).await;
        })
    }

    async fn connect(&self) -> Result<Sender, BoxError> {
        let stream = TcpStream::connect(Hub::address()).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(self.tls.clone()).connect("kubernetes".try_into()?, stream).await?;

        let mut builder = http2::Builder::new(TokioExecutor::new());
        let (sender, connection) =
            builder.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL).handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

async fn call(sender: &mut Sender, request: request::Builder, body: String) -> Result<Response<Incoming>, BoxError> {
    let response = sender.send_request(request.body(body)?).await?;
    if response.status().is_success() {
        Ok(response)
    } else {
        Err(format!("the hub responded with {}", response.status()).into())
    }
}

fn url(path: &str) -> String {
    format!("https://hub{path}")
}

fn failed(error: BoxError) -> BenchError {
    BenchError::Other(format!("failed to simulate the sites: {error}"))
}
