//! Keeps the site's one connection to its hub: enrolls, receives assignments, sends reports and renews the certificate.

mod connection;

use std::{future::pending, io, sync::Arc, time::Duration};

use api_client::pool;
use bootstrap_token::JoinToken;
use component_base::{Backoff, errors::error_chain};
use fleet::protocol::{
    Assignment, CERTIFICATE_PATH, ENROLL_PATH, Enrolled, Enrollment, MESSAGE_BYTES_MAX, REPORT_PATH, SESSION_PATH,
};
use futures::{StreamExt, TryStreamExt};
use http::{Request, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kube::{Client, client::Body};
use net_utils::tls::{TrustBundle, pinned_client_config};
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

use self::connection::{Connection, Sender, UplinkError};
use crate::{Site, abbreviate, access, identity::Identity, records::set_connection_problem};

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
        let service = tower::service_fn(move |request| {
            let mut senders = senders.clone();
            async move {
                let sender = senders.wait_for(Option::is_some).await?.clone();
                sender.ok_or_else(|| BoxError::from("the hub is not connected"))?.send(request).await
            }
        });
        Client::new(service, "default")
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
        tokio::select! {
            result = receive_assignments(site, identity, assignments) => result,
            result = send_reports(site, sender) => result,
            result = serve_access(site, sender) => result,
        }
    }
}

fn read_token(site: &Site) -> Result<JoinToken, UplinkError> {
    let missing = || UplinkError::Rejected("this site has not enrolled; set --hub-token-file".to_owned());
    let path = site.config.token_file.as_ref().ok_or_else(missing)?;
    let unusable = |cause: String| UplinkError::failed(format!("--hub-token-file {}: {cause}", path.display()));
    let text = fs_utils::text::read(path).map_err(|error| unusable(error.to_string()))?;
    text.parse::<JoinToken>().map_err(|error| unusable(error.to_string()))
}

async fn enroll(site: &Site, mut identity: Identity, token: &JoinToken) -> Result<(), UplinkError> {
    // The certificate is stored first, so that a repeated request finds the Site of an earlier one.
    if identity.certificates.is_empty() {
        identity.renew().map_err(UplinkError::failed)?;
        identity.write(&site.client).await.map_err(UplinkError::failed)?;
    }

    let (tls, _) = pinned_client_config(token.ca_hash());
    let connection = Connection::open(&site.config.hub, tls, &identity.certificates[0]).await?;
    let request = Request::post(ENROLL_PATH).header(header::AUTHORIZATION, format!("Bearer {token}"));
    let enrollment = Enrollment { name: site.config.name.clone(), may_rename: site.config.may_rename };
    let response = connection.sender.send_json(request, &enrollment).await?;
    let Enrolled { name, cas } = serde_json::from_slice(&response).map_err(UplinkError::failed)?;

    tracing::info!(site = name, "enrolled with the hub");
    let identity = Identity { name: Some(name), token_id: token.id().to_owned(), cas, ..identity };
    identity.write(&site.client).await.map_err(UplinkError::failed)
}

/// Tries each certificate. Also returns whether the hub has accepted the newest.
async fn open_session(
    site: &Site,
    identity: &Identity,
    name: &str,
) -> Result<(Connection, Incoming, bool), UplinkError> {
    let cas = TrustBundle::from_pem(&identity.cas).map_err(UplinkError::failed)?;
    let tls = pool::tls(cas, Arc::default());

    let mut reason = String::new();
    for (index, certificate) in identity.certificates.iter().enumerate() {
        let connection = Connection::open(&site.config.hub, (*tls).clone(), certificate).await?;
        match connection.sender.call(Request::get(format!("{SESSION_PATH}{name}")), Body::empty()).await {
            Ok(response) => return Ok((connection, response.into_body(), index == 0)),
            Err(UplinkError::Rejected(message)) => reason = message,
            Err(error) => return Err(error),
        }
    }
    Err(UplinkError::Rejected(format!("{reason}; to enroll again, put a new token in --hub-token-file")))
}

/// Returns `Ok` after it has renewed the certificate.
async fn receive_assignments(site: &Site, mut identity: Identity, body: Incoming) -> Result<(), UplinkError> {
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let mut lines = FramedRead::new(reader, LinesCodec::new_with_max_length(MESSAGE_BYTES_MAX));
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
