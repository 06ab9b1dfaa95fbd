//! Audit logging: `audit.k8s.io/v1` events, selected by a policy and written to a rotated file.
//!
//! ```text
//! Auditor::record ─► handler chain ─► context ─► policy
//!                         │              └─► event ─► redact ─► log ─► rotating_file
//!                         └► response ─► observed_body
//! ```
//!
//! The request's context is a task-local. Filters and handlers report to it through the free functions of this module,
//! which do nothing for a request that is not audited.

mod context;
mod event;
mod log;
mod observed_body;
mod policy;
mod redact;
mod rotating_file;
#[cfg(test)]
mod tests;

use std::{io, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use axum::body::Body;
use component_base::{SharedClock, SharedEntropy};
use http::{Request, Response};

pub(crate) use self::context::{
    RequestContext, admission_annotation, authenticated, authorized, current, impersonated, is_active, panicked,
    request_body, request_object,
};
pub use self::rotating_file::Rotation;
use self::{log::Log, policy::Policy};
use crate::chain::{AUDIT_ID, request_id};

/// How long shutdown waits for a slow disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration of audit logging.
#[derive(Debug, Clone)]
pub struct Config {
    /// The file with the `Policy`.
    pub policy_file: PathBuf,
    /// The log file, or `-` for standard output.
    pub log_path: PathBuf,
    /// When the log file is rotated, and which old files are retained.
    pub rotation: Rotation,
}

/// The reason that audit logging could not start.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    /// The policy file is unreadable or invalid.
    #[error("failed to load --audit-policy-file {}: {reason}", path.display())]
    Policy {
        /// The policy file.
        path: PathBuf,
        /// The problem with it.
        reason: String,
    },
    /// The log file could not be opened.
    #[error("failed to open --audit-log-path {}: {source}", path.display())]
    Log {
        /// The log file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Request extension holding the IP that the connection comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientIp(pub IpAddr);

/// Writes the audit events of one API server.
#[derive(Debug)]
pub struct Auditor {
    policy: Policy,
    log: Log,
    clock: SharedClock,
    entropy: SharedEntropy,
}

impl Auditor {
    /// Loads the policy and opens the log.
    ///
    /// # Errors
    /// Fails if the policy is invalid or the log is not writable.
    pub fn open(config: &Config, clock: SharedClock, entropy: SharedEntropy) -> Result<Arc<Self>, AuditError> {
        let policy = fs_utils::text::read(&config.policy_file).map_err(|error| error.to_string());
        let policy = policy.and_then(|text| Policy::parse(&text));
        let policy = policy.map_err(|reason| AuditError::Policy { path: config.policy_file.clone(), reason })?;

        let log = Log::open(&config.log_path, config.rotation, clock.clone());
        let log = log.map_err(|source| AuditError::Log { path: config.log_path.clone(), source })?;
        Ok(Arc::new(Self { policy, log, clock, entropy }))
    }

    /// Waits until all events so far are written, for at most [`FLUSH_TIMEOUT`].
    pub(crate) async fn flush(&self) {
        if tokio::time::timeout(FLUSH_TIMEOUT, self.log.flush()).await.is_err() {
            tracing::warn!("timed out writing the last audit events");
        }
    }

    /// Audits `request` while `handler` serves it. The last event is written once the response body is dropped.
    pub(crate) async fn record<F: Future<Output = Response<Body>>>(
        self: Arc<Self>,
        mut request: Request<Body>,
        handler: impl FnOnce(Request<Body>) -> F,
    ) -> Response<Body> {
        self.log.wait_for_capacity().await;

        // The handler, and any server that it forwards the request to, then uses the same ID.
        let id = request_id(&*self.entropy, request.headers());
        request.headers_mut().insert(AUDIT_ID, id.clone());

        let context = Arc::new(RequestContext::new(self, &request, id.clone()));
        let mut response = context.clone().scope(handler(request)).await;
        response.headers_mut().insert(AUDIT_ID, id);
        context.observe(response)
    }
}
