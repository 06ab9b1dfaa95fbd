//! The CertificateSigningRequest (CSR) controllers. Auto-approves kubelet CSRs, signs approved CSRs and deletes old
//! ones.

pub mod plan;
mod serving_approver;

use std::{error::Error, net::IpAddr, sync::Arc, time::Duration};

use component_base::SharedClock;
use k8s_openapi::{
    ByteString,
    api::{
        authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
        certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
        core::v1::{Node, Service},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{Api, Client, ResourceExt, api::PostParams};

use crate::framework::{CachedApi, Context, Informer, Key, Outcome, Queue, SyncError, is_not_found, spawn_workers};

const NAME: &str = "certificate-controller";

/// Signs certificates with the cluster's CAs.
pub trait CertificateSigner: Send + Sync + 'static {
    /// Signs a PEM CSR and returns the PEM certificate. `usages` are Kubernetes key usage names. `seconds` is the
    /// requested lifetime, or `None` for the signer's default.
    ///
    /// # Errors
    /// Fails if the CSR is invalid or cannot be signed.
    fn sign(
        &self,
        signer_name: &str,
        request: &str,
        usages: &[String],
        seconds: Option<i64>,
    ) -> Result<String, SignError>;
}

/// The error of a [`CertificateSigner`]. Displays as its cause, which becomes the message of the `Failed` condition.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct SignError(Box<dyn Error + Send + Sync>);

impl SignError {
    /// Wraps the signer's own error.
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(cause.into())
    }
}

struct Controller {
    client: Client,
    requests: Informer<CertificateSigningRequest>,
    api: CachedApi<CertificateSigningRequest>,
    nodes: Informer<Node>,
    services: Informer<Service>,
    signer: Arc<dyn CertificateSigner>,
    clock: SharedClock,
}

/// Starts the CSR approver, signer and cleaner.
pub fn start(context: &Context, signer: Arc<dyn CertificateSigner>) {
    let (client, _) = context.client_and_recorder(NAME);
    let requests = context.informers.of::<CertificateSigningRequest>();
    let queue = Queue::new(context.clock.clone());
    requests.enqueue_changes(&queue);
    let nodes = context.informers.of::<Node>();

    // A kubelet can submit its CSR before the cache has the Node addresses that the CSR names.
    let csrs = requests.clone();
    let node_queue = queue.clone();
    nodes.on_change(move |change| {
        let hosts_changed = match (&change.old, &change.new) {
            (Some(old), Some(new)) => serving_approver::hosts(old) != serving_approver::hosts(new),
            (old, _) => old.is_none(),
        };
        if hosts_changed {
            let pending = csrs.list().into_iter().filter(|csr| serving_approver::is_pending(csr));
            pending.for_each(|csr| node_queue.add(Key::of(&*csr)));
        }
    });

    let controller = Arc::new(Controller {
        api: CachedApi::new(client.clone(), requests.clone(), context.clock.clone()),
        client,
        requests,
        nodes,
        services: context.informers.of::<Service>(),
        signer,
        clock: context.clock.clone(),
    });
    spawn_workers(context, NAME, 1, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(csr) = self.requests.get(key) else { return Ok(Outcome::Done) };
        let now = self.clock.now();
        if let Some(at) = plan::expiry(&csr)
            && at <= now
        {
            self.api.delete(&*csr).await?;
            return Ok(Outcome::Done);
        }

        let decided = plan::has_condition(&csr, "Approved") || plan::has_condition(&csr, "Denied");
        if !decided {
            self.approve(&csr).await?;
        } else if plan::has_condition(&csr, "Approved")
            && plan::has_builtin_signer(&csr)
            && !plan::is_issued(&csr)
            && !plan::has_condition(&csr, "Failed")
        {
            self.sign(&csr).await?;
        }

        let at = self.requests.get(key).and_then(|csr| plan::expiry(&csr));
        Ok(at.map_or(Outcome::Done, |at| {
            Outcome::RequeueAfter(Duration::try_from(at.duration_since(now)).unwrap_or_default())
        }))
    }

    /// Auto-approves a kubelet CSR if a SubjectAccessReview allows it.
    async fn approve(&self, csr: &CertificateSigningRequest) -> Result<(), SyncError> {
        // Leave a malformed CSR for an administrator to review.
        let Ok(subject) = plan::subject(&csr.spec.request.0) else { return Ok(()) };
        let node = plan::node_name(&subject).and_then(|name| self.nodes.get(&Key::new("", name)));
        let permissions = plan::permissions(csr, &subject).into_iter();
        let serving_permission = serving_approver::permission(csr, &subject, node.as_deref(), &self.api_addresses());
        for (permission, message) in permissions.chain(serving_permission) {
            if self.is_authorized(csr, permission).await? {
                return self
                    .write(csr, "approval", condition("Approved", "AutoApproved", message, &self.clock), None)
                    .await;
            }
        }

        Ok(())
    }

    /// Returns the cluster IPs of the `kubernetes` Service.
    fn api_addresses(&self) -> Vec<IpAddr> {
        let service = self.services.get(&Key::new("default", "kubernetes"));
        let addresses = service.as_ref().and_then(|service| service.spec.as_ref()?.cluster_ips.as_ref());
        addresses.into_iter().flatten().filter_map(|address| address.parse().ok()).collect()
    }

    async fn is_authorized(&self, csr: &CertificateSigningRequest, subresource: &str) -> Result<bool, SyncError> {
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: csr.spec.username.clone(),
                uid: csr.spec.uid.clone(),
                groups: csr.spec.groups.clone(),
                extra: csr.spec.extra.clone(),
                resource_attributes: Some(ResourceAttributes {
                    group: Some("certificates.k8s.io".to_owned()),
                    resource: Some("certificatesigningrequests".to_owned()),
                    verb: Some("create".to_owned()),
                    subresource: Some(subresource.to_owned()),
                    ..ResourceAttributes::default()
                }),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        let response =
            Api::<SubjectAccessReview>::all(self.client.clone()).create(&PostParams::default(), &review).await?;
        Ok(response.status.is_some_and(|status| status.allowed))
    }

    async fn sign(&self, csr: &CertificateSigningRequest) -> Result<(), SyncError> {
        let request = String::from_utf8_lossy(&csr.spec.request.0);
        let usages = csr.spec.usages.clone().unwrap_or_default();
        let subject = plan::subject(request.as_bytes()).map_err(|error| error.to_string());
        let checked = subject.and_then(|subject| plan::validate(csr, &subject));
        let seconds = csr.spec.expiration_seconds.map(i64::from);
        match checked.and_then(|()| {
            self.signer.sign(&csr.spec.signer_name, &request, &usages, seconds).map_err(|error| error.to_string())
        }) {
            Ok(certificate) => self.write(csr, "status", None, Some(certificate)).await,
            Err(message) => {
                let failed = condition("Failed", "SignerValidationFailure", &message, &self.clock);
                self.write(csr, "status", failed, None).await
            }
        }
    }

    async fn write(
        &self,
        csr: &CertificateSigningRequest,
        subresource: &str,
        condition: Option<CertificateSigningRequestCondition>,
        certificate: Option<String>,
    ) -> Result<(), SyncError> {
        let mut updated = csr.clone();
        let status = updated.status.get_or_insert_default();
        status.conditions.get_or_insert_default().extend(condition);
        if let Some(certificate) = certificate {
            status.certificate = Some(ByteString(certificate.into_bytes()));
        }

        let api = Api::<CertificateSigningRequest>::all(self.client.clone());
        match api.replace_subresource(subresource, &csr.name_any(), &PostParams::default(), &updated).await {
            Ok(written) => self.requests.observe_write(written),
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

fn condition(
    kind: &str,
    reason: &str,
    message: &str,
    clock: &SharedClock,
) -> Option<CertificateSigningRequestCondition> {
    let now = Time(clock.now());
    Some(CertificateSigningRequestCondition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(now.clone()),
        last_transition_time: Some(now),
    })
}
