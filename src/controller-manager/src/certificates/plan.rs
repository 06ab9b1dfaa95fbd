//! Decides whether a CSR can be auto-approved, whether it can be signed, and when it is deleted.

use std::net::IpAddr;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
};

const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(super) const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const NODES_GROUP: &str = "system:nodes";
const NODE_USER_PREFIX: &str = "system:node:";

/// How long a pending CSR is kept.
const PENDING_TTL: SignedDuration = SignedDuration::from_hours(24);
/// How long an issued, denied or failed CSR is kept.
const DECIDED_TTL: SignedDuration = SignedDuration::from_hours(1);

/// The subject and subject alternative names (SANs) of an X.509 CSR.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subject {
    /// The CN attribute, which Kubernetes uses as the username.
    pub common_name: String,
    /// The O attributes, which Kubernetes uses as groups.
    pub organizations: Vec<String>,
    /// Number of DNS, IP, email and URI SANs, in that order.
    pub san_counts: [usize; 4],
    /// The DNS and IP SANs.
    pub hosts: Vec<String>,
}

/// Parses the subject of a PEM CSR.
///
/// # Errors
/// Fails if `request` is not a valid PEM-encoded CSR.
pub fn subject(request: &[u8]) -> Result<Subject, String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(request)
        .map_err(|error| format!("PEM block type must be CERTIFICATE REQUEST: {error}"))?;
    let parsed = X509CertificationRequest::from_der(&pem.contents)
        .map_err(|error| format!("malformed certificate request: {error}"))?;
    let info = &parsed.1.certification_request_info;

    let strings = |mut attributes: Box<dyn Iterator<Item = &x509_parser::x509::AttributeTypeAndValue<'_>> + '_>| {
        let mut strings = Vec::new();
        for attribute in attributes.by_ref() {
            strings.extend(attribute.as_str().ok().map(str::to_owned));
        }
        strings
    };

    let mut subject = Subject {
        common_name: strings(Box::new(info.subject.iter_common_name())).pop().unwrap_or_default(),
        organizations: strings(Box::new(info.subject.iter_organization())),
        ..Subject::default()
    };

    for extension in parsed.1.requested_extensions().into_iter().flatten() {
        if let ParsedExtension::SubjectAlternativeName(names) = extension {
            for name in &names.general_names {
                match name {
                    GeneralName::DNSName(name) => {
                        subject.san_counts[0] += 1;
                        subject.hosts.push((*name).to_owned());
                    }
                    GeneralName::IPAddress(bytes) => {
                        subject.san_counts[1] += 1;
                        let ipv4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                        let address = ipv4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                        subject.hosts.push(address.map_or_else(|_| "?".to_owned(), |address| address.to_string()));
                    }
                    GeneralName::RFC822Name(_) => subject.san_counts[2] += 1,
                    GeneralName::URI(_) => subject.san_counts[3] += 1,
                    _ => {}
                }
            }
        }
    }

    Ok(subject)
}

/// Returns whether the condition of type `kind` is true.
pub fn has_condition(csr: &CertificateSigningRequest, kind: &str) -> bool {
    conditions(csr).iter().any(|condition| condition.type_ == kind && condition.status == "True")
}

fn conditions(csr: &CertificateSigningRequest) -> &[CertificateSigningRequestCondition] {
    csr.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

/// Returns whether the CSR has a certificate.
pub fn is_issued(csr: &CertificateSigningRequest) -> bool {
    csr.status
        .as_ref()
        .and_then(|status| status.certificate.as_ref())
        .is_some_and(|certificate| !certificate.0.is_empty())
}

/// Returns the subresources that authorize auto-approval of a kubelet client CSR, each with its approval message, in
/// the order to check them.
pub fn permissions(csr: &CertificateSigningRequest, subject: &Subject) -> Vec<(&'static str, &'static str)> {
    let is_self = csr.spec.username.as_deref() == Some(&subject.common_name);
    if csr.spec.signer_name != KUBELET_CLIENT || validate(csr, subject).is_err() {
        return Vec::new();
    }
    let self_node = ("selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview.");
    let any_node = ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview.");
    if is_self { vec![self_node, any_node] } else { vec![any_node] }
}

/// Returns the node name in a `system:node:<name>` subject.
pub fn node_name(subject: &Subject) -> Option<&str> {
    subject.common_name.strip_prefix(NODE_USER_PREFIX)
}

/// Returns whether the CSR names one of the built-in signers.
pub fn has_builtin_signer(csr: &CertificateSigningRequest) -> bool {
    matches!(csr.spec.signer_name.as_str(), KUBELET_CLIENT | KUBELET_SERVING | CLIENT)
}

/// Validates the CSR's subject, SANs and usages against the rules of its signer.
///
/// # Errors
/// Returns the first rule that the CSR violates.
pub fn validate(csr: &CertificateSigningRequest, subject: &Subject) -> Result<(), String> {
    let usages: Vec<&str> = csr.spec.usages.iter().flatten().map(String::as_str).collect();
    let require_usages = |required: &str| {
        let allowed = ["digital signature", "key encipherment", required];
        let complete = usages.contains(&"digital signature") && usages.contains(&required);
        if complete && usages.iter().all(|usage| allowed.contains(usage)) {
            Ok(())
        } else {
            Err(format!("usages did not match [{}]", allowed.join(" ")))
        }
    };

    let [dns, ips, emails, uris] = subject.san_counts;
    let node = || {
        if subject.organizations != [NODES_GROUP] {
            return Err("subject organization is not system:nodes".to_owned());
        }
        if !subject.common_name.starts_with(NODE_USER_PREFIX) {
            return Err("subject common name does not begin with system:node: ".to_owned());
        }
        Ok(())
    };

    let forbid_sans = |count: usize, san_type: &str| {
        if count == 0 { Ok(()) } else { Err(format!("{san_type} subjectAltNames are not allowed")) }
    };
    match csr.spec.signer_name.as_str() {
        CLIENT => {
            let optional = ["digital signature", "key encipherment", "client auth"];
            if usages.contains(&"client auth") && usages.iter().all(|usage| optional.contains(usage)) {
                Ok(())
            } else {
                Err(format!("invalid usages for client certificate: [{}]", usages.join(" ")))
            }
        }
        KUBELET_CLIENT => {
            node()?;
            forbid_sans(dns, "DNS")?;
            forbid_sans(emails, "email")?;
            forbid_sans(ips, "IP")?;
            forbid_sans(uris, "URI")?;
            require_usages("client auth")
        }
        KUBELET_SERVING => {
            node()?;
            if dns + ips == 0 {
                return Err("DNS or IP subjectAltName is required".to_owned());
            }
            forbid_sans(emails, "email")?;
            forbid_sans(uris, "URI")?;
            require_usages("server auth")
        }
        other => Err(format!("no such signer: {other}")),
    }
}

/// Returns when to delete the CSR, or `None` if it is approved but not yet issued.
pub fn expiry(csr: &CertificateSigningRequest) -> Option<Timestamp> {
    if conditions(csr).is_empty() {
        return csr.metadata.creation_timestamp.as_ref()?.0.checked_add(PENDING_TTL).ok();
    }
    let decided = conditions(csr).iter().filter(|condition| match condition.type_.as_str() {
        "Approved" => is_issued(csr),
        "Denied" | "Failed" => true,
        _ => false,
    });
    let times = decided.filter_map(|condition| condition.last_update_time.as_ref()?.0.checked_add(DECIDED_TTL).ok());
    times.min()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn csr(signer: &str, usages: &[&str], status: Value) -> CertificateSigningRequest {
        serde_json::from_value(json!({
            "metadata": {"name": "c", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"signerName": signer, "usages": usages, "request": "", "username": "system:node:n"}, "status": status,
        }))
        .expect("a request")
    }

    fn node(san_counts: [usize; 4]) -> Subject {
        Subject {
            common_name: "system:node:n".into(),
            organizations: vec!["system:nodes".into()],
            san_counts,
            hosts: Vec::new(),
        }
    }

    #[test]
    fn each_signer_validates_subject_and_usages() {
        let client = ["digital signature", "client auth"];
        let serving = ["digital signature", "key encipherment", "server auth"];
        let cases: [(&str, &[&str], Subject, Option<&str>); 7] = [
            (KUBELET_CLIENT, &client, node([0; 4]), None),
            (KUBELET_CLIENT, &client, node([1, 0, 0, 0]), Some("DNS subjectAltNames are not allowed")),
            (KUBELET_CLIENT, &client, Subject::default(), Some("subject organization is not system:nodes")),
            (
                KUBELET_CLIENT,
                &serving,
                node([0; 4]),
                Some("usages did not match [digital signature key encipherment client auth]"),
            ),
            (KUBELET_SERVING, &serving, node([1, 1, 0, 0]), None),
            (KUBELET_SERVING, &serving, node([0; 4]), Some("DNS or IP subjectAltName is required")),
            (
                CLIENT,
                &serving,
                Subject::default(),
                Some("invalid usages for client certificate: [digital signature key encipherment server auth]"),
            ),
        ];
        for (signer, usages, subject, error) in cases {
            assert_eq!(validate(&csr(signer, usages, json!({})), &subject).err().as_deref(), error, "{signer}");
        }
    }

    #[test]
    fn node_can_renew_its_own_client_certificate() {
        let request = csr(KUBELET_CLIENT, &["digital signature", "client auth"], json!({}));
        let subresources: Vec<_> =
            permissions(&request, &node([0; 4])).iter().map(|(permission, _)| *permission).collect();
        assert_eq!(subresources, ["selfnodeclient", "nodeclient"]);
        let other = Subject { common_name: "system:node:m".into(), ..node([0; 4]) };
        assert_eq!(permissions(&request, &other).len(), 1);
        assert!(permissions(&csr(CLIENT, &["client auth"], json!({})), &node([0; 4])).is_empty());
    }

    #[test]
    fn pending_and_decided_csrs_expire() {
        let decided = |kind: &str, certificate: &str| {
            let condition = json!({"type": kind, "status": "True", "lastUpdateTime": "2026-01-01T05:00:00Z"});
            expiry(&csr(CLIENT, &[], json!({"conditions": [condition], "certificate": certificate})))
                .map(|at| at.to_string())
        };

        assert_eq!(
            expiry(&csr(CLIENT, &[], json!({}))).map(|at| at.to_string()).as_deref(),
            Some("2026-01-02T00:00:00Z")
        );
        assert_eq!(decided("Denied", "").as_deref(), Some("2026-01-01T06:00:00Z"));
        assert_eq!(decided("Approved", "eA==").as_deref(), Some("2026-01-01T06:00:00Z"));
        assert_eq!(decided("Approved", ""), None, "an approved CSR is kept until it is issued");
    }
}
