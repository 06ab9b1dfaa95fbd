//! The options of the ingress controller and the ingress proxy.

use std::path::PathBuf;

use ::agent::IngressConfig;
use api_client::ObjectKey;
use clap::{ArgAction, Args};
use cli_base::{CliError, heading, values};
use ingress_config::SourceRange;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use server::{AcmeSettings, IngressSettings};

use crate::options::registration;

/// The cluster-wide options of `server` and `up`.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::INGRESS)]
pub struct ControllerOptions {
    /// Implement Ingress and the Gateway API. With false, the built-in classes and all their routes are removed. Use
    /// the same value on all servers
    #[arg(long, env = "CORACLE_INGRESS_CONTROLLER", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    pub ingress_controller: bool,
    /// Further Ingress classes to serve, such as nginx and traefik. Use the same value on all servers
    #[arg(long, env = "CORACLE_INGRESS_CLASS_ALIASES", value_name = "NAME", value_delimiter = ',', value_parser = values::name)]
    ingress_class_aliases: Vec<String>,
    /// Further Gateway classes to serve, such as cilium. Use the same value on all servers
    #[arg(long, env = "CORACLE_GATEWAY_CLASS_ALIASES", value_name = "NAME", value_delimiter = ',', value_parser = values::name)]
    gateway_class_aliases: Vec<String>,
    /// TLS Secret for Ingress hosts without a certificate, and for unknown hosts. Use the same value on all servers
    #[arg(long, env = "CORACLE_INGRESS_DEFAULT_CERTIFICATE", value_name = "NAMESPACE/NAME", value_parser = object_key)]
    ingress_default_certificate: Option<ObjectKey>,
    /// Allow ExternalName Services as backends, and authentication services outside the cluster. Anyone who can create
    /// an Ingress can then reach the nodes' networks. Use the same value on all servers
    #[arg(long, env = "CORACLE_INGRESS_EXTERNAL_NAMES", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL")]
    ingress_external_names: bool,
    /// Labels of the nodes that serve Ingresses and Gateways. Other nodes cannot read the TLS keys. Use the same value
    /// on all servers
    #[arg(long, env = "CORACLE_INGRESS_NODE_SELECTOR", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label)]
    ingress_node_selector: Vec<(String, String)>,
    /// ACME directory that issues certificates for hosts without one. Setting it accepts the CA's terms of service. Use
    /// the same value on all servers
    #[arg(long, env = "CORACLE_ACME_DIRECTORY", value_name = "URL", value_parser = https_url)]
    acme_directory: Option<String>,
    /// Email address of the ACME account
    #[arg(long, env = "CORACLE_ACME_CONTACT", value_name = "EMAIL", requires = "acme_directory", value_parser = email_address)]
    acme_contact: Option<String>,
    /// Additional CA certificate (PEM) to trust for the ACME directory
    #[arg(long, env = "CORACLE_ACME_CA_FILE", value_name = "FILE", requires = "acme_directory")]
    acme_ca_file: Option<PathBuf>,
    /// Also order private names such as nas.local, for a private ACME CA
    #[arg(long, env = "CORACLE_ACME_PRIVATE_NAMES", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", requires_if("true", "acme_directory"))]
    acme_private_names: bool,
    /// Domains to which the local CA is limited, with their subdomains. By default it certifies any host. Use the same
    /// value on all servers
    #[arg(long, env = "CORACLE_LOCAL_CA_DOMAINS", value_name = "DOMAIN", value_delimiter = ',', value_parser = values::domain)]
    local_ca_domains: Vec<String>,
    /// Redirect all HTTP requests to HTTPS, and give every Ingress host a certificate. Use the same value on all servers
    #[arg(long, env = "CORACLE_INGRESS_HTTPS_REDIRECT", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL")]
    ingress_https_redirect: bool,
}

impl ControllerOptions {
    /// # Errors
    /// Fails if `--acme-ca-file` does not exist.
    pub fn settings(&self) -> Result<IngressSettings, CliError> {
        let labels = &self.ingress_node_selector;
        if !labels.is_empty() && labels.iter().all(|(key, _)| admission::kubelet_may_set_label(key)) {
            tracing::warn!(
                "a node can set the labels of --ingress-node-selector itself, and then read the TLS keys; use node-role.kubernetes.io/ingress"
            );
        }
        let node_selector =
            LabelSelector { match_labels: Some(labels.iter().cloned().collect()), match_expressions: None };

        let ca_file =
            self.acme_ca_file.as_ref().map(|path| path.metadata().and_then(|_| std::path::absolute(path))).transpose();
        let ca_file = ca_file.map_err(|source| CliError::OptionPath { flag: "--acme-ca-file", source })?;
        let acme = |directory| AcmeSettings { directory, contact: self.acme_contact.clone(), ca_file };

        Ok(IngressSettings {
            class_aliases: self.ingress_class_aliases.clone(),
            gateway_class_aliases: self.gateway_class_aliases.clone(),
            default_certificate: self.ingress_default_certificate.clone(),
            allows_external_names: self.ingress_external_names,
            node_selector: (!labels.is_empty()).then_some(node_selector),
            acme: self.acme_directory.clone().map(acme),
            acme_private_names: self.acme_private_names,
            local_ca_domains: self.local_ca_domains.clone(),
            https_redirect: self.ingress_https_redirect,
        })
    }
}

/// The options of one node's proxy.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::INGRESS)]
pub struct ProxyOptions {
    /// Serve Ingresses and Gateways on this node. Their ports are bound only while they are needed
    #[arg(long, env = "CORACLE_INGRESS", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    pub ingress: bool,
    /// Host port for Ingresses and Gateway listeners on port 80; 0 picks a free port
    #[arg(long, env = "CORACLE_INGRESS_HTTP_PORT", default_value_t = 80, value_name = "PORT")]
    pub ingress_http_port: u16,
    /// Host port for Ingresses and Gateway listeners on port 443; 0 picks a free port
    #[arg(long, env = "CORACLE_INGRESS_HTTPS_PORT", default_value_t = 443, value_name = "PORT")]
    pub ingress_https_port: u16,
    /// IPs and CIDRs of proxies in front of this node, whose X-Forwarded headers name the client
    #[arg(long, env = "CORACLE_INGRESS_TRUSTED_PROXIES", value_name = "CIDR", value_delimiter = ',')]
    ingress_trusted_proxies: Vec<SourceRange>,
    /// Require a PROXY protocol header on TCP connections from those proxies
    #[arg(long, env = "CORACLE_INGRESS_PROXY_PROTOCOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", requires_if("true", "ingress_trusted_proxies"))]
    ingress_proxy_protocol: bool,
    /// Compress text responses with gzip for clients that accept it
    #[arg(long, env = "CORACLE_INGRESS_COMPRESSION", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    ingress_compression: bool,
    /// File that gets a line of JSON for each request; - is standard output
    #[arg(long, env = "CORACLE_INGRESS_ACCESS_LOG", value_name = "FILE")]
    ingress_access_log: Option<PathBuf>,
}

impl ProxyOptions {
    /// Returns `None` if the node runs no proxy.
    pub fn config(&self) -> Option<IngressConfig> {
        self.ingress.then(|| IngressConfig {
            http: self.ingress_http_port,
            https: self.ingress_https_port,
            trusted_proxies: self.ingress_trusted_proxies.clone(),
            proxy_protocol: self.ingress_proxy_protocol,
            compression: self.ingress_compression,
            access_log: self.ingress_access_log.clone(),
        })
    }
}

fn object_key(text: &str) -> Result<ObjectKey, String> {
    let (namespace, name) = text.split_once('/').ok_or("expected NAMESPACE/NAME")?;
    Ok(ObjectKey::new(values::namespace(namespace)?, values::name(name)?))
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    registration::validate_pair(key, value)?;
    Ok((key.to_owned(), value.to_owned()))
}

fn https_url(text: &str) -> Result<String, String> {
    let is_valid = text.parse::<http::Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https") && uri.host().is_some());
    if is_valid { Ok(text.to_owned()) } else { Err("expected an https:// URL".to_owned()) }
}

fn email_address(text: &str) -> Result<String, String> {
    let address = text.strip_prefix("mailto:").unwrap_or(text);
    let is_valid = address.split_once('@').is_some_and(|(user, domain)| !user.is_empty() && !domain.is_empty())
        && !address.contains(|character: char| character.is_whitespace() || ",?".contains(character));
    if is_valid { Ok(address.to_owned()) } else { Err("expected one email address".to_owned()) }
}
