//! Keeps the site's one connection to its hub: enrolls, receives assignments, sends reports and renews the certificate.

mod connection;
mod enrollment;

use std::{future::pending, io, time::Duration};

use api_client::pool::Address;
use axum::body::Body;
use component_base::{Backoff, errors::error_chain};
use fleet::protocol::{ASSIGNMENT_BYTES_MAX, Assignment, CERTIFICATE_PATH, INSTANCE_HEADER, REPORT_PATH, SESSION_PATH};
use futures::{StreamExt, TryStreamExt};
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kube::Client;
use net_utils::tls::TrustBundle;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::{
    codec::{FramedRead, LinesCodec},
    io::StreamReader,
};
use tower::BoxError;
use tracing::{Instrument, Span, field};

pub use self::connection::Sender;
use self::{
    connection::{Connection, UplinkError},
    enrollment::{enroll, is_clone, read_token, record_token},
};
use crate::{
    Site, abbreviate, access,
    identity::Identity,
    records::{connection_problem, set_connection_problem},
};

/// Its jitter spreads the sites of a hub that has restarted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// A rejected attempt costs a TLS handshake, so a revoked site tries rarely.
const REJECTED_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(900));
/// A session that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);

#[derive(Default)]
pub struct Uplink {
    /// Set during a session.
    sender: watch::Sender<Option<Sender>>,
}

impl Uplink {
    /// Returns a client of the hub's registry. Its requests wait for a session.
    pub fn client(&self) -> Client {
        let senders = self.sender.subscribe();
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let mut senders = senders.clone();
            async move {
                let sender = senders.wait_for(Option::is_some).await?.clone();
                sender.ok_or_else(|| BoxError::from("the hub is not connected"))?.send(request.map(Body::new)).await
            }
        });
        Client::new(service, "default")
    }

    /// Returns `None` while there is no session.
    pub fn sender(&self) -> Option<Sender> {
        self.sender.borrow().clone()
    }

    pub async fn maintain(&self, site: &Site) {
        let mut backoff = BACKOFF;
        let mut rejected_backoff = REJECTED_BACKOFF;
        let mut last_problem = String::new();
        loop {
            let started = Instant::now();
            // At this level, the span is also on the warnings of the default filter.
            let span = tracing::error_span!("site_connection", site = field::Empty);
            let result = self.connect(site).instrument(span.clone()).await;
            if self.sender.send_replace(None).is_some() {
                last_problem.clear();
                if started.elapsed() > STABLE_AFTER {
                    backoff.reset();
                    rejected_backoff.reset();
                }
            }

            let Err(error) = result else { continue };
            let problem = error_chain(&error);
            if std::mem::replace(&mut last_problem, problem.clone()) != problem {
                tracing::warn!(parent: &span, problem, "not connected to the hub; retrying");
                set_connection_problem(&site.client, &abbreviate(&problem)).instrument(span).await;
            }
            match error {
                UplinkError::Rejected(_) => rejected_backoff.wait().await,
                UplinkError::Failed(_) => backoff.wait().await,
            }
        }
    }

    /// Returns `Ok` if the identity has changed, and the site must connect again.
    async fn connect(&self, site: &Site) -> Result<(), UplinkError> {
        let mut identity = Identity::read(&site.client).await.map_err(UplinkError::failed)?;
        let token = read_token(site);
        let Some(name) = identity.name.clone() else { return enroll(site, identity, &token?).await };
        Span::current().record("site", &name);

        let new_token = token.ok().filter(|token| token.id() != identity.token_id);
        let (connection, assignments, is_newest) = match (open_session(site, &identity, &name).await, &new_token) {
            (Err(_), Some(token)) => return enroll(site, identity, token).await,
            (opened, _) => opened?,
        };
        let sender = &connection.sender;
        if !is_newest {
            return sender.send_json(Request::put(CERTIFICATE_PATH), &identity.certificates[0].digest).await.map(drop);
        }
        if let Some(token) = new_token {
            identity.token_id = token.id().to_owned();
            identity.write(&site.client).await.map_err(UplinkError::failed)?;
        }

        tracing::info!("connected to the hub");
        set_connection_problem(&site.client, "").await;
        self.sender.send_replace(Some(sender.clone()));
        let result = tokio::select! {
            result = receive_assignments(site, identity, assignments) => result,
            result = send_reports(site, sender) => result,
            result = serve_access(site, sender) => result,
        };
        record_token(site).await?;
        result
    }
}

/// Checks that this server reaches the hub, and that the site's leader is connected.
///
/// # Errors
/// Returns the reason if not.
pub async fn check_hub(hub: &[Address], client: &Client) -> Result<(), String> {
    let check = async {
        let identity = Identity::read(client).await?;
        let certificate = identity.certificates.first().ok_or("the site has not enrolled")?;
        let connection = Connection::open(hub, TrustBundle::from_pem(&identity.cas)?, certificate).await?;
        // A session would displace that of the leader. Without one, the hub rejects the request, which is a response too.
        connection.sender.send(Request::get(REPORT_PATH).body(Body::empty())?).await?;

        let problem = connection_problem(client).await?;
        if problem.is_empty() { Ok(()) } else { Err(BoxError::from(problem)) }
    };
    check.await.map_err(|error| error_chain(&*error))
}

/// Tries each certificate. Also returns whether the hub has accepted the newest.
async fn open_session(
    site: &Site,
    identity: &Identity,
    name: &str,
) -> Result<(Connection, Incoming, bool), UplinkError> {
    let cas = TrustBundle::from_pem(&identity.cas).map_err(UplinkError::failed)?;

    let mut reason = String::new();
    for (index, certificate) in identity.certificates.iter().enumerate() {
        let connection = Connection::open(&site.config.hub, cas.clone(), certificate).await?;
        let request = Request::get(format!("{SESSION_PATH}{name}")).header(INSTANCE_HEADER, &site.instance);
        match connection.sender.call(request, Body::empty()).await {
            Ok(response) => return Ok((connection, response.into_body(), index == 0)),
            Err(UplinkError::Rejected(message)) => reason = message,
            Err(error) => return Err(error),
        }
    }
    Err(UplinkError::Rejected(format!("{reason}; to enroll again, put a new token in --hub-token-file")))
}

/// Returns `Ok` after it has changed the identity.
async fn receive_assignments(site: &Site, mut identity: Identity, body: Incoming) -> Result<(), UplinkError> {
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let mut lines = FramedRead::new(reader, LinesCodec::new_with_max_length(ASSIGNMENT_BYTES_MAX));
    while !identity.needs_renewal() {
        let line = tokio::select! {
            line = lines.next() => line.ok_or_else(|| UplinkError::failed("the hub has closed the session"))?,
            () = sleep(RENEWAL_CHECK_INTERVAL) => continue,
        };
        let assignment: Assignment =
            serde_json::from_str(&line.map_err(UplinkError::failed)?).map_err(UplinkError::failed)?;

        if assignment.cas != identity.cas && TrustBundle::from_pem(&assignment.cas).is_ok() {
            identity.cas.clone_from(&assignment.cas);
            identity.write(&site.client).await.map_err(UplinkError::failed)?;
        }
        if assignment.conflict && is_clone(site, &identity) {
            let enrolled = async { enroll(site, Identity::default(), &read_token(site)?).await };
            match enrolled.await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    tracing::warn!(%error, "this device is a clone of another site, and failed to enroll as its own")
                }
            }
        }
        site.assignment.send_replace(Some(assignment));
    }

    identity.renew().map_err(UplinkError::failed)?;
    identity.write(&site.client).await.map_err(UplinkError::failed)
}

async fn send_reports(site: &Site, sender: &Sender) -> Result<(), UplinkError> {
    let mut reports = site.report.subscribe();
    loop {
        let report = reports.borrow_and_update().clone();
        sender.send_json(Request::put(REPORT_PATH), &report).await?;
        reports.changed().await.map_err(UplinkError::failed)?;
    }
}

async fn serve_access(site: &Site, sender: &Sender) -> Result<(), UplinkError> {
    if !site.config.allows_access {
        return pending().await;
    }

    let response = sender.call(Request::connect(reverse_tunnel::AUTHORITY), Body::empty()).await?;
    let tunnel = hyper::upgrade::on(response).await.map_err(UplinkError::failed)?;
    access::serve(site, Box::new(TokioIo::new(tunnel))).await.map_err(UplinkError::failed)?;
    Err(UplinkError::failed("the hub has closed the tunnel"))
}
