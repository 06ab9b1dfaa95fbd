//! Requests a certificate through a CertificateSigningRequest (CSR).

use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
};
use kube::{
    Api, Client, ResourceExt,
    api::{ObjectMeta, PostParams},
    runtime::watcher,
};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::{
    key_pair::{CertificateError, CertifiedKeyPair},
    object_watch::{current_object, reflect_object},
};

/// How long a CSR may be pending before the log explains how to approve it.
const PENDING_WARNING_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

/// The kind of certificate to request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateKind {
    /// A client certificate for the API server.
    Client,
    /// A serving certificate for these names and IPs.
    Serving(Vec<String>),
}

/// Errors from requesting a certificate.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// Generating the key or the CSR failed.
    #[error("failed to generate a CSR: {0}")]
    Generate(#[from] rcgen::Error),
    /// The credentials were rejected.
    #[error("failed to authenticate to the cluster (401 Unauthorized)")]
    Unauthorized,
    /// The user may not create CSRs.
    #[error("not allowed to create a CSR: {0}")]
    Forbidden(String),
    /// A transient API error.
    #[error("failed to request a certificate: {0}")]
    Cluster(kube::Error),
    /// The CSR was denied, or signing failed.
    #[error("the certificate request {name} was {verdict}: {message}")]
    Rejected {
        /// The CSR's name.
        name: String,
        /// `denied` or `not signed`.
        verdict: &'static str,
        /// The condition's message.
        message: String,
    },
    /// The CSR was deleted before it was signed.
    #[error("the certificate request {0} was deleted before it was signed")]
    Deleted(String),
    /// The issued certificate is invalid.
    #[error("failed to parse the issued certificate: {0}")]
    InvalidCertificate(#[source] CertificateError),
}

impl RequestError {
    /// Whether retrying with the same credentials is pointless.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Generate(_) | Self::Unauthorized | Self::Forbidden(_) | Self::Rejected { .. })
    }
}

impl From<kube::Error> for RequestError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 401 => Self::Unauthorized,
            kube::Error::Api(status) if status.code == 403 => Self::Forbidden(status.message),
            other => Self::Cluster(other),
        }
    }
}

/// Generates a key, creates a CSR for it, and waits for the certificate.
///
/// # Errors
/// If the CSR is rejected or the API fails. The key is then discarded.
pub async fn certificate(
    client: Client,
    node: &str,
    wanted: &CertificateKind,
) -> Result<CertifiedKeyPair, RequestError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let csr = request(node, wanted, &key)?;
    let api = Api::<CertificateSigningRequest>::all(client);
    let name = api.create(&PostParams::default(), &csr).await?.name_any();
    let signed = tokio::select! {
        signed = wait_for_certificate(&api, &name) => signed?,
        never = warn_while_pending(&name) => match never {},
    };
    CertifiedKeyPair::new(&signed, &key.serialize_pem()).map_err(RequestError::InvalidCertificate)
}

fn request(node: &str, wanted: &CertificateKind, key: &KeyPair) -> Result<CertificateSigningRequest, rcgen::Error> {
    let (prefix, signer, usage, hosts) = match wanted {
        CertificateKind::Client => {
            ("node-csr-", "kubernetes.io/kube-apiserver-client-kubelet", "client auth", Vec::new())
        }
        CertificateKind::Serving(hosts) => ("csr-", "kubernetes.io/kubelet-serving", "server auth", hosts.clone()),
    };
    let mut params = CertificateParams::new(hosts)?;
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "system:nodes");
    name.push(DnType::CommonName, format!("system:node:{node}"));
    params.distinguished_name = name;

    Ok(CertificateSigningRequest {
        metadata: ObjectMeta { generate_name: Some(prefix.to_owned()), ..ObjectMeta::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(params.serialize_request(key)?.pem()?.into_bytes()),
            signer_name: signer.to_owned(),
            usages: Some(vec!["digital signature".to_owned(), usage.to_owned()]),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    })
}

/// Watches the CSR until it is signed or rejected.
async fn wait_for_certificate(api: &Api<CertificateSigningRequest>, name: &str) -> Result<String, RequestError> {
    let mut reflector = reflect_object(api.clone(), name);
    while let Some(delta) = reflector.next_or_error().await {
        match delta {
            Ok(delta) => {
                let Some(csr) = current_object(delta) else { break };
                if let Some(outcome) = outcome(name, &csr) {
                    return outcome;
                }
            }
            Err(watcher::Error::InitialListFailed(error) | watcher::Error::WatchStartFailed(error)) => {
                match RequestError::from(error) {
                    RequestError::Cluster(error) => tracing::debug!(%error, name, "failed to watch the CSR; retrying"),
                    other => return Err(other),
                }
            }
            Err(error) => tracing::debug!(%error, name, "the CSR watch failed; resuming"),
        }
    }

    Err(RequestError::Deleted(name.to_owned()))
}

/// The certificate or the rejection; `None` while the CSR is pending.
fn outcome(name: &str, csr: &CertificateSigningRequest) -> Option<Result<String, RequestError>> {
    let status = csr.status.as_ref()?;
    for condition in status.conditions.iter().flatten() {
        let verdict = match condition.type_.as_str() {
            "Denied" => "denied",
            "Failed" => "not signed",
            _ => continue,
        };
        let message = condition.message.clone().or(condition.reason.clone()).unwrap_or_default();
        return Some(Err(RequestError::Rejected { name: name.to_owned(), verdict, message }));
    }

    let certificate = status.certificate.as_ref().filter(|certificate| !certificate.0.is_empty())?;
    let text = String::from_utf8(certificate.0.clone()).map_err(|error| RequestError::InvalidCertificate(error.into()));
    Some(text)
}

/// Logs once how to approve the CSR by hand.
async fn warn_while_pending(name: &str) -> std::convert::Infallible {
    tokio::time::sleep(PENDING_WARNING_DELAY).await;
    tracing::warn!(name, "the CSR is pending; approve it with `kubectl certificate approve {name}`");
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn csr_has_the_signer_and_usages_of_its_kind() {
        let key = KeyPair::generate().expect("a key");
        let client = request("n", &CertificateKind::Client, &key).expect("made");
        assert_eq!(client.spec.signer_name, "kubernetes.io/kube-apiserver-client-kubelet");
        assert_eq!(client.spec.usages.expect("usages"), ["digital signature", "client auth"]);
        let serving = request("n", &CertificateKind::Serving(vec!["10.0.0.1".into()]), &key).expect("made");
        assert_eq!(serving.spec.signer_name, "kubernetes.io/kubelet-serving");
        assert!(serving.spec.request.0.starts_with(b"-----BEGIN CERTIFICATE REQUEST"));
    }

    #[test]
    fn outcome_is_read_from_the_csr_status() {
        let of = |status: serde_json::Value| {
            let csr = json!({"metadata": {}, "spec": {"request": "", "signerName": "x"}, "status": status});
            outcome("c", &serde_json::from_value(csr).expect("a request"))
        };
        let condition = |kind: &str| json!({"conditions": [{"type": kind, "status": "True", "message": "because"}]});
        assert!(of(json!({})).is_none() && of(condition("Approved")).is_none(), "it is still to be signed");
        for kind in ["Denied", "Failed"] {
            let error = of(condition(kind)).expect("decided").expect_err("a rejection");
            assert!(error.is_final() && error.to_string().contains("because"), "{error}");
        }
        assert_eq!(of(json!({"certificate": "eA=="})).expect("decided").expect("signing succeeds"), "x");
    }
}
