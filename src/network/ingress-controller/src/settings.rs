//! The options that affect every translation.

use std::path::PathBuf;

use api_client::ObjectKey;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The class alias with which the restrictions of IngressRoutes are kept.
pub(crate) const TRAEFIK_ALIAS: &str = "traefik";

/// Cluster-wide options. All servers should have the same.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// Further class names to serve, such as `nginx`, unless another controller's IngressClass has the name.
    pub class_aliases: Vec<String>,
    /// The same for GatewayClasses.
    pub gateway_class_aliases: Vec<String>,
    /// The TLS Secret for Ingress hosts without a certificate, and for unknown server names.
    pub default_certificate: Option<ObjectKey>,
    /// Whether routes may lead to ExternalName Services, and authentication to hosts outside the cluster.
    pub allows_external_names: bool,
    /// The nodes that serve Ingresses and Gateways. `None` selects all.
    pub node_selector: Option<LabelSelector>,
    /// `None` turns automatic HTTPS off.
    pub acme: Option<AcmeSettings>,
    /// Whether names such as `nas.local` are ordered from the ACME CA too.
    pub acme_private_names: bool,
    /// The domains, in lower case, to which the local CA is limited. If empty, it certifies any host.
    pub local_ca_domains: Vec<String>,
    /// Whether all requests on port 80 are redirected to HTTPS.
    pub https_redirect: bool,
}

impl Settings {
    pub(crate) fn has_traefik_alias(&self) -> bool {
        self.class_aliases.iter().any(|alias| alias == TRAEFIK_ALIAS)
    }
}

/// The CA that issues certificates for hosts without one.
#[derive(Debug, Clone, PartialEq)]
pub struct AcmeSettings {
    /// The URL of the ACME directory.
    pub directory: String,
    /// The account's email address.
    pub contact: Option<String>,
    /// A CA certificate to trust for the directory, besides those of the host.
    pub ca_file: Option<PathBuf>,
}
