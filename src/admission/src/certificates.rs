//! The `CertificateApproval`, `CertificateSigning` and `CertificateSubjectRestriction` plugins: approving or signing a CSR
//! requires a permission on its signer, and a client CSR may not request `system:masters`.

use apimachinery::{status::Status, typed_view};
use auth::Attributes;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequestSpec, CertificateSigningRequestStatus};
use serde_json::Value;

use crate::{Authorizer, Operation, Request};

/// Rejects unauthorized approvals and signatures, and client CSRs for `system:masters`.
pub fn validate(request: &Request<'_>, authorizer: &dyn Authorizer) -> Result<(), Status> {
    if (request.group, request.resource) != ("certificates.k8s.io", "certificatesigningrequests") {
        return Ok(());
    }
    let Some(object) = request.object.as_deref() else { return Ok(()) };

    // On update, authorize against the signer of the stored CSR, not the one that the request claims.
    let spec = request.decode(request.old.unwrap_or(object), decode_csr_spec)?;
    match (request.operation, request.subresource) {
        (Operation::Update, "approval") => authorize_signer(request, authorizer, "approve", &spec.signer_name),
        (Operation::Update, "status") if is_signer_update(request, object)? => {
            authorize_signer(request, authorizer, "sign", &spec.signer_name)
        }
        (Operation::Create, "")
            if spec.signer_name == "kubernetes.io/kube-apiserver-client"
                && auth::pki::csr_organizations(&spec.request.0).iter().any(|group| group == "system:masters") =>
        {
            let reason = "use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed";
            Err(request.forbidden(reason))
        }
        _ => Ok(()),
    }
}

/// Skips `extra`, whose values the API allows to be `null` but k8s-openapi does not.
pub fn decode_csr_spec(csr: &Value) -> Result<CertificateSigningRequestSpec, typed_view::DecodeError> {
    typed_view::decode_spec_except(csr, &["extra"])
}

/// Returns whether a status update changes the certificate or the number of `Failed` conditions.
fn is_signer_update(request: &Request<'_>, object: &Value) -> Result<bool, Status> {
    let signer_fields = |csr: &Value| -> Result<_, Status> {
        let status: CertificateSigningRequestStatus = request.decode(csr, typed_view::decode_status)?;
        let failures = status.conditions.iter().flatten().filter(|condition| condition.type_ == "Failed").count();
        Ok((status.certificate, failures))
    };
    Ok(signer_fields(object)? != signer_fields(request.old.unwrap_or(&Value::Null))?)
}

/// Requires `verb` on the `signers` resource, either for the signer's full name or for `DOMAIN/*`.
fn authorize_signer(
    request: &Request<'_>,
    authorizer: &dyn Authorizer,
    verb: &str,
    signer: &str,
) -> Result<(), Status> {
    let domain = signer.split('/').next().unwrap_or_default();
    let attributes = |name: String| Attributes {
        user: request.user.clone(),
        verb: verb.to_owned(),
        api_group: "certificates.k8s.io".to_owned(),
        api_version: "*".to_owned(),
        resource: "signers".to_owned(),
        name,
        resource_request: true,
        ..Attributes::default()
    };
    if authorizer.allows(&attributes(signer.to_owned())) || authorizer.allows(&attributes(format!("{domain}/*"))) {
        return Ok(());
    }
    Err(request.forbidden(&format!("user not permitted to {verb} requests with signerName {signer:?}")))
}
