//! One attempt to obtain a certificate. It continues from whatever state the CA reports for the stored order.

use std::{sync::Arc, time::Duration};

use component_base::{Backoff, SharedClock};
use event_recorder::{Recorder, Severity, truncate_message};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus, Problem,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use kube::{Api, ResourceExt, api::PostParams};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio::{
    sync::watch,
    task::JoinError,
    time::{sleep, timeout},
};

use super::{
    NAMESPACE, PublishedChallenges,
    account::AccountCache,
    record::{Challenge, PendingOrder, Record, Status},
    schedule::{self, FailureKind},
    self_check,
    transport::{Busy, TransportError},
};
use crate::{AcmeSettings, COMPONENT};

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// For the CA to validate the challenge, and again to issue the certificate.
const CA_TIMEOUT: Duration = Duration::from_secs(120);
/// ACME has no notifications.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
const WRITE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// The time for the watch to deliver a record that has changed, before the next attempt starts from the cached one.
const CONFLICT_DELAY: Duration = Duration::from_secs(1);
const RATE_LIMITED: &str = "urn:ietf:params:acme:error:rateLimited";
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";

/// The parts that all orders share.
pub struct Context {
    pub settings: AcmeSettings,
    pub secrets: Api<Secret>,
    pub clock: SharedClock,
    pub recorder: Recorder,
    pub account: AccountCache,
    pub published: watch::Sender<PublishedChallenges>,
}

#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    #[error("the CA reports: {}", describe(.0))]
    Request(Problem),
    #[error("the CA reports: {}", describe(.0))]
    Validation(Problem),
    #[error(transparent)]
    Busy(Box<Busy>),
    #[error("the CA {0}")]
    Protocol(&'static str),
    #[error("the CA did not finish within {} s", CA_TIMEOUT.as_secs())]
    Timeout,
    #[error("failed to call the CA: {0}")]
    Client(instant_acme::Error),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("no node serves the challenge on port 80")]
    NotPublished,
    #[error("failed to create the CSR: {0}")]
    Csr(#[from] rcgen::Error),
    #[error("Secret {NAMESPACE}/{0} has no valid account key; delete it to register a new account")]
    AccountKey(String),
    #[error("failed to load or store the account key: {0}")]
    AccountSecret(#[from] kube::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("the Secret has changed")]
    Conflict,
}

impl From<instant_acme::Error> for OrderError {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) => Self::Request(problem),
            instant_acme::Error::Other(error) => error
                .downcast::<Busy>()
                .map_or_else(|error| Self::Client(instant_acme::Error::Other(error)), Self::Busy),
            other => Self::Client(other),
        }
    }
}

impl OrderError {
    pub fn kind(&self) -> FailureKind {
        match self {
            Self::Request(problem) => match problem.r#type.as_deref() {
                _ if problem.status.is_some_and(|status| status >= 500) => FailureKind::Transient,
                Some(RATE_LIMITED) => FailureKind::RateLimited,
                Some(BAD_NONCE) => FailureKind::Transient,
                _ => FailureKind::Rejected,
            },
            Self::Busy(busy) => FailureKind::RetryAfter(busy.retry_after),
            Self::Validation(_) | Self::Protocol(_) | Self::Csr(_) => FailureKind::Rejected,
            _ => FailureKind::Transient,
        }
    }
}

pub fn describe(problem: &Problem) -> String {
    let subproblems = problem.subproblems.iter().filter_map(|subproblem| subproblem.detail.as_deref());
    let details: Vec<&str> = problem.detail.as_deref().into_iter().chain(subproblems).collect();
    let kind = problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or("unknown error");
    format!("{} ({kind})", details.join("; "))
}

pub fn post_params() -> PostParams {
    PostParams { field_manager: Some(COMPONENT.to_owned()), ..PostParams::default() }
}

/// Runs an attempt, and stores its outcome. The translation reports a stored failure, so that later objects get the Event too.
pub async fn run(context: Arc<Context>, host: String, object: ObjectReference, record: Record) {
    let mut attempt = Attempt { context: &context, host: &host, record };
    let stored = match attempt.obtain().await {
        Ok(expiry) => {
            let message = format!("obtained a certificate for {host}, valid until {expiry}");
            tracing::info!("{message}");
            context.recorder.record(object, Severity::Normal, "CertificateIssued", message);
            Ok(())
        }
        Err(OrderError::Conflict) => Err(OrderError::Conflict),
        Err(error) => {
            tracing::warn!(host, %error, "failed to obtain a certificate");
            context.account.invalidate();
            let cause = truncate_message(error.to_string());
            schedule::record_failure(&mut attempt.record.status, error.kind(), cause, context.clock.now());
            attempt.save().await
        }
    };

    if let Err(error) = stored {
        tracing::debug!(host, %error, "abandoning the attempt to obtain a certificate");
        sleep(CONFLICT_DELAY).await;
    }
}

struct Attempt<'a> {
    context: &'a Context,
    host: &'a str,
    record: Record,
}

impl Attempt<'_> {
    /// Returns the expiry of the new certificate.
    async fn obtain(&mut self) -> Result<Timestamp, OrderError> {
        let Context { settings, secrets, clock, .. } = self.context;
        let status = &mut self.record.status;
        if status.directory != settings.directory {
            let issued_by = std::mem::take(&mut status.issued_by);
            let directory = settings.directory.clone();
            *status = Status { issued_by, issued_at: status.issued_at, directory, ..Status::default() };
        }
        // This write fails if the cached record is stale, so the CA is never asked for what has already been obtained.
        status.attempted_at = clock.now();
        self.save().await?;

        let account = self.context.account.get(settings, secrets, clock).await?;
        let (mut order, mut pending) = self.resume_or_create(&account).await?;
        if order.state().status == OrderStatus::Pending {
            self.solve_challenge(&mut order, &mut pending).await?;
            wait_while(&mut order, OrderStatus::Pending).await?;
        }
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&csr(self.host, &pending.private_key)?).await?;
        }
        wait_while(&mut order, OrderStatus::Processing).await?;
        if order.state().status != OrderStatus::Valid {
            return Err(rejection(&mut order).await);
        }

        let chain = order.certificate().await?.unwrap_or_default();
        let expiry = self.record.set_certificate(&chain, &pending.private_key);
        let expiry = expiry.ok_or(OrderError::Protocol("returned an invalid certificate"))?;
        let directory = settings.directory.clone();
        self.record.status =
            Status { issued_by: directory.clone(), issued_at: clock.now(), directory, ..Status::default() };
        self.save().await?;
        Ok(expiry)
    }

    async fn resume_or_create(&mut self, account: &Account) -> Result<(Order, PendingOrder), OrderError> {
        if let Some(pending) = self.record.status.order.clone() {
            match account.order(pending.url.clone()).await.map_err(OrderError::from) {
                Ok(order) => return Ok((order, pending)),
                // The CA has deleted the order, or it belongs to a previous account.
                Err(error) if error.kind() == FailureKind::Rejected => {}
                Err(error) => return Err(error),
            }
        }

        let private_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem();
        let order = account.new_order(&NewOrder::new(&[Identifier::Dns(self.host.to_owned())])).await?;
        let pending = PendingOrder { url: order.url().to_owned(), private_key, challenge: None };
        self.save_order(&pending).await?;
        Ok((order, pending))
    }

    /// Publishes the challenge, and asks the CA to validate it. An order for one host has one authorization.
    async fn solve_challenge(&mut self, order: &mut Order, pending: &mut PendingOrder) -> Result<(), OrderError> {
        let mut authorizations = order.authorizations();
        let mut authorization = authorizations.next().await.ok_or(OrderError::Protocol("sent no authorization"))??;
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(());
        }

        let offered = authorization.challenge(ChallengeType::Http01);
        let mut offered = offered.ok_or(OrderError::Protocol("offers no HTTP-01 challenge"))?;
        // A previous attempt has started the validation.
        if offered.status != ChallengeStatus::Pending {
            return Ok(());
        }

        let key_authorization = offered.key_authorization().as_str().to_owned();
        let challenge = Challenge { token: offered.token.clone(), key_authorization };
        if !challenge.is_valid() {
            return Err(OrderError::Protocol("sent an invalid challenge token"));
        }
        pending.challenge = Some(challenge.clone());
        self.save_order(pending).await?;

        let mut published = self.context.published.subscribe();
        let listeners = async {
            let published = published.wait_for(|published| published.contains_key(&challenge.token)).await.ok()?;
            published.get(&challenge.token).cloned()
        };
        let listeners = timeout(PUBLISH_TIMEOUT, listeners).await.ok().flatten().ok_or(OrderError::NotPublished)?;
        self_check::wait_until_served(self.host, &challenge, listeners).await;

        let Err(error) = offered.set_ready().await else { return Ok(()) };
        // The validation that a previous attempt started may have ended meanwhile.
        if order.refresh().await?.status == OrderStatus::Pending { Err(error.into()) } else { Ok(()) }
    }

    async fn save_order(&mut self, pending: &PendingOrder) -> Result<(), OrderError> {
        self.record.status.order = Some(pending.clone());
        self.save().await
    }

    /// Retries until the record is stored, unless someone else has changed or deleted it.
    async fn save(&mut self) -> Result<(), OrderError> {
        let secret = self.record.encode();
        let name = secret.name_any();
        let exists = secret.metadata.resource_version.is_some();
        let secrets = &self.context.secrets;
        let params = post_params();

        let mut backoff = WRITE_BACKOFF;
        loop {
            let result = if exists {
                secrets.replace(&name, &params, &secret).await
            } else {
                secrets.create(&params, &secret).await
            };
            match result {
                Ok(stored) => {
                    self.record.secret = stored;
                    return Ok(());
                }
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => return Err(OrderError::Conflict),
                Err(error) => tracing::warn!(%error, "failed to write Secret {NAMESPACE}/{name}; retrying"),
            }
            backoff.wait().await;
        }
    }
}

async fn wait_while(order: &mut Order, status: OrderStatus) -> Result<(), OrderError> {
    let poll = async {
        let mut backoff = POLL_BACKOFF;
        while order.state().status == status {
            backoff.wait().await;
            order.refresh().await?;
        }
        Ok(())
    };
    timeout(CA_TIMEOUT, poll).await.unwrap_or(Err(OrderError::Timeout))
}

/// Returns the reason that an order is invalid. That of its challenge is the more specific one.
async fn rejection(order: &mut Order) -> OrderError {
    let order_problem = order.state().error.clone();
    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await.and_then(Result::ok);
    let challenge_problem = authorization.and_then(|it| it.challenges.iter().find_map(|it| it.error.clone()));
    challenge_problem.or(order_problem).map_or(OrderError::Protocol("has cancelled the order"), OrderError::Validation)
}

fn csr(host: &str, private_key: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    // A common name is optional, and limited to 64 bytes.
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(private_key)?)?.der().to_vec())
}
