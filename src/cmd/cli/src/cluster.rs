//! Finding the kubeconfig for an admin subcommand, and building an API client from it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use agent::pool::{Address, ClientCertificate, IdentityError, Pool, PoolConfig, Servers};
use clap::Args;
use component_base::OsEntropy;
use k8s_openapi::ByteString;
use kube::{
    Client, Config,
    config::{Cluster, KubeConfigOptions, Kubeconfig},
};
use net_utils::tls::{TrustBundle, TrustError};
use serde_yaml_ng::Value;

use crate::{
    CliError,
    config::{self, Role},
    help::heading,
    local_cluster::LocalCluster,
    retry::with_retries,
};

/// The `User-Agent` of admin subcommands.
const USER_AGENT: &str = "coracle";
/// How long a client of several servers waits for one of them to be reachable.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that the target of an admin subcommand was not found.
#[derive(Debug, thiserror::Error)]
pub enum LocateError {
    /// The data directory has no admin kubeconfig.
    #[error("no cluster found in {0}; pass a server's data directory with --data-dir")]
    NoCluster(PathBuf),
    /// Neither the configured nor the default data directory has an admin kubeconfig.
    #[error("no cluster found on this host; pass a server's data directory with --data-dir")]
    NoClusterOnHost,
    /// The data directory has no server state.
    #[error("no server found in {0}; pass a path, or --data-dir")]
    NoServer(PathBuf),
    /// The data directory has neither server state nor a node identity.
    #[error("no server or node found in {0}; pass its directory with --data-dir")]
    NoServerOrNode(PathBuf),
    /// The path of the user's kubeconfig is unknown.
    #[error("neither KUBECONFIG nor HOME is set; set KUBECONFIG to the path of a kubeconfig")]
    HomeUnset,
}

/// The reason that the certificates in a kubeconfig are unusable.
#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error(transparent)]
    Client(#[from] IdentityError),
    #[error("certificate-authority-data: {0}")]
    Ca(#[from] TrustError),
}

/// Options that select the cluster for an admin subcommand.
#[derive(Debug, Args, Clone)]
pub struct ClusterOptions {
    /// Kubeconfig file to use
    #[arg(long, value_name = "FILE", help_heading = heading::CLUSTER_SELECTION)]
    kubeconfig: Option<PathBuf>,
    /// Data directory of a server on this host, whose admin kubeconfig is used
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR", help_heading = heading::CLUSTER_SELECTION)]
    data_dir: Option<PathBuf>,
}

impl ClusterOptions {
    /// Builds the options for a subcommand that declares the flags itself.
    pub fn new(kubeconfig: Option<PathBuf>, data_dir: Option<PathBuf>) -> Self {
        Self { kubeconfig, data_dir }
    }

    /// Builds an API client. If the kubeconfig lists several servers, the client fails over between them.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub fn client(&self) -> Result<Client, CliError> {
        let (path, text) = self.read()?;
        match ConnectionSettings::from_kubeconfig(&text).filter(|settings| settings.servers.len() > 1) {
            Some(settings) => settings.client().map_err(|error| invalid(&path, error)),
            None => self.direct_client(),
        }
    }

    /// Builds a client of the current context's server. It does not fail over, but it supports protocol upgrades.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub fn direct_client(&self) -> Result<Client, CliError> {
        let (path, _) = self.read()?;
        // Unlike parsing the text, this resolves relative certificate paths against the kubeconfig's directory.
        let kubeconfig = Kubeconfig::read_from(&path).map_err(|error| invalid(&path, error))?;
        let options = KubeConfigOptions::default();
        // This does no network I/O, so blocking on it is fine.
        let config = futures::executor::block_on(Config::from_custom_kubeconfig(kubeconfig, &options));
        let mut config = config.map_err(|error| invalid(&path, error))?;
        config.default_retry = false;
        Ok(with_retries(Client::try_from(config)?))
    }

    /// Returns the value of `--data-dir`.
    pub fn data_dir(&self) -> Option<&Path> {
        self.data_dir.as_deref()
    }

    /// Returns the namespace of the current context, or `default` if there is none.
    pub fn default_namespace(&self) -> String {
        let configured = || {
            let kubeconfig = Kubeconfig::read_from(self.path().ok()?).ok()?;
            let current = kubeconfig.current_context?;
            kubeconfig.contexts.into_iter().find(|named| named.name == current)?.context?.namespace
        };
        configured().filter(|namespace| !namespace.is_empty()).unwrap_or_else(|| "default".to_owned())
    }

    /// Names the selected cluster for the user.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing.
    pub fn describe(&self) -> Result<String, CliError> {
        if self.local_cluster()?.is_some() {
            return Ok("the local cluster".to_owned());
        }
        let (path, text) = self.read()?;
        let context = Kubeconfig::from_yaml(&text).ok().and_then(|kubeconfig| kubeconfig.current_context);
        Ok(format!("context {:?} of {}", context.unwrap_or_default(), path.display()))
    }

    /// Returns the local cluster if these options select it, whether or not it exists yet.
    ///
    /// # Errors
    /// Fails if no kubeconfig path can be determined.
    pub fn local_cluster(&self) -> Result<Option<LocalCluster>, CliError> {
        let path = self.path()?;
        Ok(LocalCluster::locate().ok().filter(|local| local.kubeconfig() == path))
    }

    /// Returns the path and content of the kubeconfig. In order of precedence: `--kubeconfig`, `--data-dir`,
    /// `KUBECONFIG`, a local server in the configured or default data directory, `~/.kube/config` if it has a current
    /// context, and the [`LocalCluster`].
    ///
    /// # Errors
    /// Fails if the file is missing or unreadable.
    pub fn read(&self) -> Result<(PathBuf, String), CliError> {
        let path = self.path()?;
        let text = fs_utils::text::read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => invalid(
                &path,
                "file not found; select a cluster with --kubeconfig, or with the --data-dir of a server on this host",
            ),
            _ => CliError::file(&path)(error),
        })?;
        Ok((path, text))
    }

    fn path(&self) -> Result<PathBuf, CliError> {
        if let Some(path) = self.kubeconfig.clone() {
            return Ok(path);
        }
        if let Some(dir) = &self.data_dir {
            return admin_kubeconfig(dir);
        }
        if std::env::var_os("KUBECONFIG").is_some_and(|paths| !paths.is_empty()) {
            return user_kubeconfig();
        }
        if let Some(path) = local_kubeconfig()? {
            return Ok(path);
        }

        let user = user_kubeconfig()?;
        Ok(if is_configured(&user) { user } else { LocalCluster::locate()?.kubeconfig() })
    }
}

/// Whether a kubeconfig selects a cluster. An invalid one counts, so that its error is reported.
fn is_configured(path: &Path) -> bool {
    let has_context = |kubeconfig: Kubeconfig| kubeconfig.current_context.is_some_and(|name| !name.is_empty());
    path.exists() && Kubeconfig::read_from(path).map_or(true, has_context)
}

/// Finds the admin kubeconfig of a local server, in the configured or default data directory.
///
/// # Errors
/// Fails if the configuration file is invalid.
pub fn local_kubeconfig() -> Result<Option<PathBuf>, CliError> {
    Ok(local_data_dirs()?.into_iter().map(|dir| dir.join("admin.kubeconfig")).find(|path| path.exists()))
}

/// Finds the data directory of a local server, like [`local_kubeconfig`], or else that of the [`LocalCluster`]. Returns
/// the first candidate if none has server state.
///
/// # Errors
/// Fails if the configuration file is invalid.
pub fn local_server_dir() -> Result<PathBuf, CliError> {
    let mut dirs = local_data_dirs()?;
    dirs.extend(LocalCluster::locate().map(|local| local.data_dir().to_owned()));
    let with_state = dirs.iter().find(|dir| server::has_state(dir));
    Ok(with_state.or(dirs.first()).cloned().unwrap_or_default())
}

fn local_data_dirs() -> Result<Vec<PathBuf>, CliError> {
    let mut dirs = config::data_dirs(&[Role::Server, Role::Up])?;
    dirs.push(PathBuf::from(crate::server::DEFAULT_DATA_DIR));
    Ok(dirs)
}

/// Returns the path of the admin kubeconfig in a server's data directory.
///
/// # Errors
/// Fails if the directory contains none.
pub fn admin_kubeconfig(data_dir: &Path) -> Result<PathBuf, CliError> {
    let path = data_dir.join("admin.kubeconfig");
    match path.try_exists() {
        Ok(true) => Ok(path),
        Ok(false) => Err(LocateError::NoCluster(data_dir.to_owned()).into()),
        Err(error) => Err(CliError::file(&path)(error)),
    }
}

/// Builds the error for an unusable kubeconfig.
pub fn invalid(path: &Path, reason: impl ToString) -> CliError {
    CliError::Kubeconfig { path: path.to_owned(), reason: reason.to_string() }
}

/// Returns the path of the user's kubeconfig: the first entry of `KUBECONFIG`, or `~/.kube/config`.
///
/// # Errors
/// Fails if neither `KUBECONFIG` nor `HOME` is set.
pub fn user_kubeconfig() -> Result<PathBuf, CliError> {
    if let Some(paths) = std::env::var_os("KUBECONFIG").filter(|paths| !paths.is_empty())
        && let Some(first) = std::env::split_paths(&paths).find(|path| !path.as_os_str().is_empty())
    {
        return Ok(first);
    }
    let home = std::env::var_os("HOME").ok_or(LocateError::HomeUnset)?;
    Ok(PathBuf::from(home).join(".kube/config"))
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
        let kubeconfig = Kubeconfig::from_yaml(text).ok()?;
        let current = kubeconfig.current_context.as_ref()?;
        let context = kubeconfig.contexts.iter().find(|named| named.name == *current)?.context.as_ref()?;
        let cluster = kubeconfig.clusters.iter().find(|named| named.name == context.cluster)?.cluster.as_ref()?;
        let servers: Vec<Address> = is_direct(cluster)
            .then(|| server::servers_of(cluster))?
            .iter()
            .filter_map(|url| url.parse().ok())
            .collect();

        // The parsed form hides the client key, so read the user from the raw YAML.
        let raw: Value = serde_yaml_ng::from_str(text).ok()?;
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

    fn client(self) -> Result<Client, CertificateError> {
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
