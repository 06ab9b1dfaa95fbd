//! Builds an API client from a context of a kubeconfig.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use api_client::{
    pool::{Address, ClientCertificate, IdentityError, Pool, PoolConfig, Servers, servers_of},
    proxy::Proxy,
    retry::with_retries,
};
use component_base::{OsEntropy, errors::error_chain};
use k8s_openapi::ByteString;
use kube::{
    Client, Config,
    config::{Cluster, KubeConfigOptions, Kubeconfig},
};
use net_utils::tls::{TrustBundle, TrustError};
use yaml::Value;

use super::{invalid, keepalive, read_error};
use crate::CliError;

/// The `User-Agent` of admin subcommands.
const USER_AGENT: &str = "coracle";
/// How long a client of several servers waits for one of them to be reachable.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that the certificates in a kubeconfig are unusable.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The client certificate or its key is invalid.
    #[error(transparent)]
    Client(#[from] IdentityError),
    /// The CA is invalid.
    #[error("certificate-authority-data: {0}")]
    Ca(#[from] TrustError),
}

/// A context in a kubeconfig file.
#[derive(Debug, Clone)]
pub struct KubeContext {
    /// The kubeconfig's path.
    pub path: PathBuf,
    /// The context's name, or `None` for the current context.
    pub name: Option<String>,
}

impl KubeContext {
    /// Refers to the current context of a file.
    pub fn current(path: PathBuf) -> Self {
        Self { path, name: None }
    }

    /// Builds an API client. If the kubeconfig lists several servers, the client fails over between them.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub fn client(&self) -> Result<Client, CliError> {
        let settings = ConnectionSettings::from_context(&self.read()?, self.name.as_deref());
        match settings.filter(|settings| settings.servers.len() > 1) {
            Some(settings) => settings.client().map_err(|error| invalid(&self.path, error)),
            None => self.direct_client(),
        }
    }

    /// Builds a client of the context's server. It does not fail over, but it supports protocol upgrades.
    pub(super) fn direct_client(&self) -> Result<Client, CliError> {
        // Unlike parsing the text, this resolves relative certificate paths against the kubeconfig's directory.
        let kubeconfig = Kubeconfig::read_from(&self.path).map_err(|error| invalid(&self.path, error))?;
        let proxy = self.proxy(&kubeconfig)?;
        let options = KubeConfigOptions { context: self.name.clone(), ..KubeConfigOptions::default() };
        // This does no network I/O, so blocking on it is fine.
        let config = futures::executor::block_on(Config::from_custom_kubeconfig(kubeconfig, &options));
        let config = config.map_err(|error| invalid(&self.path, error))?;

        let client = keepalive::client(config, proxy).map_err(|error| invalid(&self.path, error_chain(&error)))?;
        Ok(with_retries(client))
    }

    /// Returns the `proxy-url` of the context's cluster.
    fn proxy(&self, kubeconfig: &Kubeconfig) -> Result<Option<Proxy>, CliError> {
        let url = || {
            let name = self.entry()?.context?.cluster;
            kubeconfig.clusters.iter().find(|named| named.name == name)?.cluster.as_ref()?.proxy_url.clone()
        };
        let parse = |url: String| Proxy::parse(&url).ok_or_else(|| invalid(&self.path, "proxy-url is invalid"));
        url().filter(|url| !url.is_empty()).map(parse).transpose()
    }

    /// Returns the content of the kubeconfig.
    ///
    /// # Errors
    /// Fails if the file is missing or unreadable.
    pub fn read(&self) -> Result<String, CliError> {
        fs_utils::text::read(&self.path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => invalid(&self.path, "file not found"),
            _ => read_error(&self.path, error),
        })
    }

    /// Returns the URL of the context's cluster.
    pub(super) fn server(&self) -> Option<String> {
        let name = self.entry()?.context?.cluster;
        Kubeconfig::read_from(&self.path).ok()?.clusters.into_iter().find(|named| named.name == name)?.cluster?.server
    }

    /// Returns the context's entry, if the file is valid and has it.
    pub(super) fn entry(&self) -> Option<kube::config::NamedContext> {
        let kubeconfig = Kubeconfig::read_from(&self.path).ok()?;
        let name = self.name.clone().or(kubeconfig.current_context)?;
        kubeconfig.contexts.into_iter().find(|named| named.name == name)
    }
}

/// The connection settings in a kubeconfig written by Coracle.
pub struct ConnectionSettings {
    /// The servers' addresses.
    pub servers: Vec<Address>,
    /// The cluster CA certificate, PEM.
    pub ca_pem: String,
    /// The client certificate, PEM.
    pub certificate: String,
    /// The client key, PEM.
    pub key: String,
}

impl ConnectionSettings {
    /// Extracts the settings of the current context. Returns `None` unless it uses embedded certificates and a direct
    /// connection.
    pub fn from_kubeconfig(text: &str) -> Option<Self> {
        Self::from_context(text, None)
    }

    fn from_context(text: &str, context: Option<&str>) -> Option<Self> {
        let kubeconfig = Kubeconfig::from_yaml(text).ok()?;
        let name = context.or(kubeconfig.current_context.as_deref())?;
        let context = kubeconfig.contexts.iter().find(|named| named.name == name)?.context.as_ref()?;
        let cluster = kubeconfig.clusters.iter().find(|named| named.name == context.cluster)?.cluster.as_ref()?;
        let servers: Vec<Address> =
            is_direct(cluster).then(|| servers_of(cluster))?.iter().filter_map(|url| url.parse().ok()).collect();

        // The parsed form hides the client key, so read the user from the raw YAML.
        let raw: Value = yaml::from_str(text).ok()?;
        let mut users = raw.get("users")?.as_sequence()?.iter();
        let user =
            users.find(|user| user.get("name").and_then(Value::as_str) == context.user.as_deref())?.get("user")?;
        let field = |name: &str| decode_base64(user.get(name)?.as_str()?);
        Some(Self {
            servers,
            ca_pem: decode_base64(cluster.certificate_authority_data.as_deref()?)?,
            certificate: field("client-certificate-data")?,
            key: field("client-key-data")?,
        })
    }

    /// Builds a client that fails over between the servers.
    ///
    /// # Errors
    /// Fails if a certificate is invalid.
    pub fn client(self) -> Result<Client, CertificateError> {
        let certificate = Arc::new(ClientCertificate::default());
        certificate.set(&self.certificate, &self.key)?;
        let cas = TrustBundle::from_pem(&self.ca_pem)?;

        let pool = Pool::new(PoolConfig {
            first: self.servers.first().cloned(),
            servers: Arc::new(Servers::fixed(self.servers)),
            cas,
            certificate,
            token: None,
            user_agent: USER_AGENT,
            connect_timeout: FAILOVER_TIMEOUT,
            entropy: Arc::new(OsEntropy),
        });
        Ok(pool.client())
    }
}

/// Whether the cluster has no proxy or TLS overrides, which only the standard kube client supports.
fn is_direct(cluster: &Cluster) -> bool {
    cluster.proxy_url.is_none() && cluster.tls_server_name.is_none() && cluster.insecure_skip_tls_verify != Some(true)
}

/// Decodes base64 to a UTF-8 string.
fn decode_base64(base64: &str) -> Option<String> {
    let bytes: ByteString = serde_json::from_value(base64.into()).ok()?;
    String::from_utf8(bytes.0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(cluster: &str, user: &str) -> Option<ConnectionSettings> {
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
             clusters: [{{name: k, cluster: {{{cluster}}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
        );
        ConnectionSettings::from_kubeconfig(&text)
    }

    #[test]
    fn extension_servers_and_embedded_credentials_are_extracted() {
        let extension = "extensions: [{name: coracle.dev/servers, extension: ['https://a:1', 'https://b:2']}]";
        let cluster = format!("server: 'https://a:1', certificate-authority-data: eA==, {extension}");
        let user = "client-certificate-data: eQ==, client-key-data: eg==";
        let settings = parse(&cluster, user).expect("Coracle kubeconfig");
        let servers: Vec<String> = settings.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["https://a:1", "https://b:2"]);
        assert_eq!([settings.ca_pem, settings.certificate, settings.key], ["x", "y", "z"]);

        let single =
            parse("server: 'https://a:1', certificate-authority-data: eA==", user).expect("single-server kubeconfig");
        assert_eq!(single.servers.len(), 1);

        for (cluster, user) in [
            ("server: 'https://a:1'", user),
            (&format!("{cluster}, proxy-url: 'http://p'"), user),
            (&cluster, "token: t"),
        ] {
            assert!(parse(cluster, user).is_none(), "{cluster} {user}: left to the standard client");
        }
    }
}
