//! The `certificates.k8s.io` API group.

mod certificate_signing_request;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "CertificateSigningRequest" => &certificate_signing_request::CertificateSigningRequest,
        _ => return None,
    })
}
