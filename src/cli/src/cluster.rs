//! The way from a verb to its cluster: which kubeconfig counts, and clients made of one.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use agent::pool::{Address, ClientCertificate, Pool, PoolConfig, Servers};
use clap::Args;
use component_base::OsEntropy;
use k8s_openapi::ByteString;
use kube::{
    Client, Config,
    config::{Cluster, KubeConfigOptions, Kubeconfig},
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_yaml_ng::Value;

use crate::{
    CliError,
    config::{self, Verb},
};

/// What a verb calls itself.
const USER_AGENT: &str = "coracle";
/// How long a verb waits for one of several servers.
const PATIENCE: Duration = Duration::from_secs(10);

/// Which cluster a verb speaks to.
#[derive(Debug, Args, Clone)]
pub struct ClusterOptions {
    /// The kubeconfig with which the cluster is reached
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The data directory of a server on this machine, whose administrator's kubeconfig is used
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl ClusterOptions {
    /// A client of that cluster. Where its kubeconfig names several servers, it turns to whichever answers.
    ///
    /// # Errors
    /// When there is no kubeconfig, or it cannot be used.
    pub fn client(&self) -> Result<Client, CliError> {
        let (path, text) = self.read()?;
        client_from(&text).map_err(|error| match error {
            CliError::Kubeconfig { reason, .. } => invalid(&path, reason),
            other => other,
        })
    }

    /// The kubeconfig of that cluster, and where it is: what is named on the command line first, then KUBECONFIG, then a
    /// cluster in the place that the configuration file says or where one is by default, then the user's own kubeconfig.
    ///
    /// # Errors
    /// When there is none.
    pub fn read(&self) -> Result<(PathBuf, String), CliError> {
        let path = self.path()?;
        let text = fs::read_to_string(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => invalid(
                &path,
                "it is not there: say which cluster is meant with --data-dir, of a server on this machine, or --kubeconfig",
            ),
            _ => CliError::file(&path)(error),
        })?;
        Ok((path, text))
    }

    fn path(&self) -> Result<PathBuf, CliError> {
        if let Some(path) = self.kubeconfig.clone() {
            return Ok(path);
        }
        if let Some(folder) = &self.data_dir {
            return admin_kubeconfig(folder);
        }
        if std::env::var_os("KUBECONFIG").is_some_and(|paths| !paths.is_empty()) {
            return users();
        }
        local_kubeconfig()?.map_or_else(users, Ok)
    }
}

/// The administrator's kubeconfig of a server on this machine, which is where the configuration file says or where one is by
/// default.
///
/// # Errors
/// When the configuration file is broken.
pub fn local_kubeconfig() -> Result<Option<PathBuf>, CliError> {
    Ok(local_folders()?.into_iter().map(|folder| folder.join("admin.kubeconfig")).find(|path| path.exists()))
}

/// The data directory of the server on this machine, found as its kubeconfig is; where there is none, the place for one.
///
/// # Errors
/// When the configuration file is broken.
pub fn local_server() -> Result<PathBuf, CliError> {
    let folders = local_folders()?;
    let held = folders.iter().find(|folder| server::has_state(folder));
    Ok(held.or(folders.first()).cloned().unwrap_or_default())
}

fn local_folders() -> Result<Vec<PathBuf>, CliError> {
    let mut folders = config::data_dirs(&[Verb::Server, Verb::Up])?;
    folders.push(PathBuf::from("coracle-data"));
    Ok(folders)
}

/// The administrator's kubeconfig in a server's data directory.
///
/// # Errors
/// When no server has its state there.
pub fn admin_kubeconfig(data_dir: &Path) -> Result<PathBuf, CliError> {
    let path = data_dir.join("admin.kubeconfig");
    match path.try_exists() {
        Ok(true) => Ok(path),
        Ok(false) => Err(CliError::Usage(format!(
            "there is no cluster in {}: name the data directory of a server with --data-dir",
            data_dir.display()
        ))),
        Err(error) => Err(CliError::file(&path)(error)),
    }
}

/// That a kubeconfig cannot be used, and why.
pub fn invalid(path: &Path, reason: impl ToString) -> CliError {
    CliError::Kubeconfig { path: path.to_owned(), reason: reason.to_string() }
}

/// A client that the text of a kubeconfig describes.
fn client_from(text: &str) -> Result<Client, CliError> {
    let path = Path::new("(generated)");
    if let Some(several) = Reached::of(text).filter(|reached| reached.servers.len() > 1) {
        return several.client().map_err(|error| invalid(path, error));
    }
    let kubeconfig = Kubeconfig::from_yaml(text).map_err(|error| invalid(path, error))?;
    // Nothing is asked of anyone: all that it needs is in the text.
    let config = futures::executor::block_on(Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()))
        .map_err(|error| invalid(path, error))?;
    Ok(Client::try_from(config)?)
}

/// The user's own kubeconfig, as kubectl finds it.
///
/// # Errors
/// When nothing says where it would be.
pub fn users() -> Result<PathBuf, CliError> {
    if let Some(paths) = std::env::var_os("KUBECONFIG").filter(|paths| !paths.is_empty())
        && let Some(first) = std::env::split_paths(&paths).find(|path| !path.as_os_str().is_empty())
    {
        return Ok(first);
    }
    let home = std::env::var_os("HOME").ok_or_else(|| {
        CliError::Usage("neither KUBECONFIG nor HOME is set: say where the kubeconfig is with KUBECONFIG".to_owned())
    })?;
    Ok(PathBuf::from(home).join(".kube/config"))
}

/// How a kubeconfig as Coracle writes it reaches servers; all but the addresses is PEM.
pub struct Reached {
    /// Where the servers are.
    pub servers: Vec<Address>,
    /// Their authority.
    pub authority: String,
    /// By which they know the user.
    pub certificate: String,
    /// Its key.
    pub key: String,
}

impl Reached {
    /// That of the current context; nothing where its cluster or user is of another kind.
    pub fn of(text: &str) -> Option<Self> {
        let kubeconfig = Kubeconfig::from_yaml(text).ok()?;
        let current = kubeconfig.current_context.as_ref()?;
        let context = kubeconfig.contexts.iter().find(|named| named.name == *current)?.context.as_ref()?;
        let cluster = kubeconfig.clusters.iter().find(|named| named.name == context.cluster)?.cluster.as_ref()?;
        let servers: Vec<Address> =
            own_way(cluster).then(|| server::servers_of(cluster))?.iter().filter_map(|url| url.parse().ok()).collect();
        // Of the user the parsed form shows no key.
        let whole: Value = serde_yaml_ng::from_str(text).ok()?;
        let mut users = whole.get("users")?.as_sequence()?.iter();
        let user =
            users.find(|user| user.get("name").and_then(Value::as_str) == context.user.as_deref())?.get("user")?;
        let field = |name: &str| decoded(user.get(name)?.as_str()?);
        Some(Self {
            servers,
            authority: decoded(cluster.certificate_authority_data.as_deref()?)?,
            certificate: field("client-certificate-data")?,
            key: field("client-key-data")?,
        })
    }

    fn client(self) -> Result<Client, String> {
        let authority = CertificateDer::from_pem_slice(self.authority.as_bytes());
        let certificate = Arc::new(ClientCertificate::default());
        certificate.set(&self.certificate, &self.key).map_err(|error| error.to_string())?;
        let pool = Pool::new(PoolConfig {
            first: self.servers.first().cloned(),
            servers: Arc::new(Servers::fixed(self.servers)),
            ca: authority.map_err(|error| format!("certificate-authority-data: {error}"))?,
            certificate,
            token: None,
            user_agent: USER_AGENT,
            connect_timeout: PATIENCE,
            entropy: Arc::new(OsEntropy),
        });
        Ok(pool.map_err(|error| error.to_string())?.client())
    }
}

/// Whether a cluster is reached without anything in between that only a kubeconfig can describe.
fn own_way(cluster: &Cluster) -> bool {
    cluster.proxy_url.is_none() && cluster.tls_server_name.is_none() && cluster.insecure_skip_tls_verify != Some(true)
}

/// The text behind base64.
fn decoded(base64: &str) -> Option<String> {
    let bytes: ByteString = serde_json::from_value(base64.into()).ok()?;
    String::from_utf8(bytes.0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reached(cluster: &str, user: &str) -> Option<Reached> {
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
             clusters: [{{name: k, cluster: {{{cluster}}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
        );
        Reached::of(&text)
    }

    #[test]
    fn whoever_names_several_servers_reaches_all_of_them() {
        let extension = "extensions: [{name: coracle.dev/servers, extension: ['https://a:1', 'https://b:2']}]";
        let cluster = format!("server: 'https://a:1', certificate-authority-data: eA==, {extension}");
        let user = "client-certificate-data: eQ==, client-key-data: eg==";
        let found = reached(&cluster, user).expect("as Coracle writes it");
        let servers: Vec<String> = found.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["https://a:1", "https://b:2"]);
        assert_eq!([found.authority, found.certificate, found.key], ["x", "y", "z"]);
        let alone = reached("server: 'https://a:1', certificate-authority-data: eA==", user).expect("the same");
        assert_eq!(alone.servers.len(), 1);
        for (cluster, user) in [
            ("server: 'https://a:1'", user),
            (&format!("{cluster}, proxy-url: 'http://p'"), user),
            (&cluster, "token: t"),
        ] {
            assert!(reached(cluster, user).is_none(), "{cluster} {user}: another client does it");
        }
    }
}
