//! Selecting the cluster that a subcommand acts on.

mod client;
mod keepalive;

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, OnceLock},
};

use api_client::ACCESS_COMMAND;
use clap::Args;
use component_base::errors::error_chain;
use fleet::protocol::PROXY_PATH;
use fs_utils::data_dir::{self, ADMIN_KUBECONFIG};
use kube::{Client, config::Kubeconfig};
use tower::BoxError;

pub use self::client::{ConnectionSettings, KubeContext};
use crate::{CliError, heading, local_cluster::LocalCluster, platform::HOME_VARIABLE};

/// The default kubeconfig, relative to a home directory.
pub const HOME_KUBECONFIG: &str = ".kube/config";

/// Returns the servers' data directories in the configuration file.
pub type ConfiguredDataDirs = fn() -> Result<Vec<PathBuf>, BoxError>;

static CONFIGURED_DATA_DIRS: OnceLock<ConfiguredDataDirs> = OnceLock::new();

/// Makes the search for a server on this host include the configuration file. Only a binary with the roles knows its
/// options.
pub fn set_configured_data_dirs(read: ConfiguredDataDirs) {
    CONFIGURED_DATA_DIRS.get_or_init(|| read);
}

/// Whether this is the full binary, which can run a cluster on this host.
fn has_roles() -> bool {
    CONFIGURED_DATA_DIRS.get().is_some()
}

/// The reason that the target of an admin subcommand was not found.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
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
    /// A cluster listens at this address, and none of the user's kubeconfigs trusts its CA.
    #[error(
        "a Coracle cluster runs on this host at {0}, but this user has no credentials for it; get them with `{ACCESS_COMMAND}`"
    )]
    NoCredentials(SocketAddr),
    /// The admin kubeconfig at this path belongs to another user.
    #[error("failed to read {0}: permission denied; get credentials with `{ACCESS_COMMAND}`, and then use --local")]
    ForeignKubeconfig(PathBuf),
    /// Nothing selects a cluster, and the local one has never run.
    #[error("no cluster found; start one with `coracle run`, or select one with --context or --kubeconfig")]
    NotConfigured,
    /// Nothing selects a cluster, and the client binary cannot start one.
    #[error(
        "no cluster is configured, and only the full binary on a Linux host can run one; get access to a device with \
         `ssh DEVICE sudo coracle kubeconfig --user NAME --namespace NAME > kubeconfig`, and set KUBECONFIG to that file \
         (see docs/start/laptop.md)"
    )]
    NoAccess,
    /// No kubeconfig has the context of `--context`.
    #[error("no context {name:?} in {files}; {}", list_contexts(known))]
    NoContext { name: String, files: String, known: Vec<String> },
    /// An imported image cannot be published.
    #[error("found no kubeconfig for this node's cluster; pass one with --kubeconfig")]
    NoNodeKubeconfig,
    /// The path of the user's kubeconfig is unknown.
    #[error("neither KUBECONFIG nor {HOME_VARIABLE} is set; set KUBECONFIG to the path of a kubeconfig")]
    HomeUnset,
}

fn list_contexts(names: &[String]) -> String {
    if names.is_empty() { "there are none".to_owned() } else { format!("choose one of {}", names.join(", ")) }
}

/// A failure to reach the selected cluster, with advice on selecting another.
#[derive(Debug, thiserror::Error)]
#[error("{}; {advice}", error_chain(source.as_ref()))]
struct ConnectError {
    source: BoxError,
    advice: String,
}

/// The options of [`ClusterOptions`] except `--data-dir`, for subcommands that declare that flag themselves.
#[derive(Debug, Args, Clone, Default)]
pub struct ClusterSelector {
    /// Kubeconfig file to use
    #[arg(long, value_name = "FILE", help_heading = heading::CLUSTER_SELECTION)]
    pub kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig to use instead of its current one
    #[arg(long, value_name = "NAME", help_heading = heading::CLUSTER_SELECTION)]
    pub context: Option<String>,
    /// Use the cluster on this host, whatever KUBECONFIG and the current context select
    #[arg(long, conflicts_with_all = ["kubeconfig", "context"], help_heading = heading::CLUSTER_SELECTION)]
    pub local: bool,
}

impl ClusterSelector {
    /// Whether a flag names a kubeconfig or a context.
    pub fn names_a_context(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some()
    }
}

/// Options that select the cluster for an admin subcommand.
#[derive(Debug, Args, Clone)]
pub struct ClusterOptions {
    #[command(flatten)]
    selector: ClusterSelector,
    /// Data directory of a server on this host, whose admin kubeconfig is used
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR", help_heading = heading::CLUSTER_SELECTION)]
    data_dir: Option<PathBuf>,
    /// Act on this site of the selected hub. The site needs --hub-access
    #[arg(long, value_name = "NAME", value_parser = crate::values::name, help_heading = heading::CLUSTER_SELECTION)]
    site: Option<String>,
}

impl ClusterOptions {
    /// Builds the options for a subcommand that declares `--data-dir` itself.
    pub fn new(selector: ClusterSelector, data_dir: Option<PathBuf>) -> Self {
        Self { selector, data_dir, site: None }
    }

    /// Unless a flag selects a cluster, selects the server on this host. The environment's kubeconfigs then have no
    /// effect.
    ///
    /// # Errors
    /// Fails if this host has no server in a known data directory.
    pub fn or_local_server(self) -> Result<Self, CliError> {
        if self.selector.names_a_context() || self.data_dir.is_some() {
            return Ok(self);
        }

        let dir = local_server_dir()?;
        if !data_dir::has_server_state(&dir) {
            return Err(LocateError::NoClusterOnHost.into());
        }
        Ok(Self { data_dir: Some(dir), ..self })
    }

    /// Builds an API client. If the kubeconfig lists several servers, the client fails over between them.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub fn client(&self) -> Result<Client, CliError> {
        self.client_with_advice(KubeContext::client)
    }

    /// Builds a client of the context's server. It does not fail over, but it supports protocol upgrades.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub fn direct_client(&self) -> Result<Client, CliError> {
        self.client_with_advice(KubeContext::direct_client)
    }

    /// Fails if `--site` was given to a subcommand that does not only use the API.
    pub fn reject_site(&self) -> Result<(), CliError> {
        let Some(site) = &self.site else { return Ok(()) };
        Err(CliError::Usage(format!(
            "this command cannot act on a site; for kubectl, use `coracle site kubeconfig {site}`"
        )))
    }

    /// Returns the value of `--data-dir`.
    pub fn data_dir(&self) -> Option<&Path> {
        self.data_dir.as_deref()
    }

    /// Returns the namespace of the selected context, or `default` if there is none.
    pub fn default_namespace(&self) -> String {
        let configured = || self.select().ok().filter(|_| self.site.is_none())?.entry()?.context?.namespace;
        configured().filter(|namespace| !namespace.is_empty()).unwrap_or_else(|| "default".to_owned())
    }

    /// Names the selected cluster for the user.
    ///
    /// # Errors
    /// Fails like [`Self::select`].
    pub fn describe(&self) -> Result<String, CliError> {
        let cluster = describe(&self.select()?);
        Ok(self.site.as_ref().map_or(cluster.clone(), |site| format!("site {site} of {cluster}")))
    }

    /// Returns the flags that select the same cluster in a suggested command, each after a space.
    pub fn flags(&self) -> String {
        let values = [
            ("--kubeconfig", self.selector.kubeconfig.as_deref().map(Path::to_string_lossy)),
            ("--context", self.selector.context.as_deref().map(Into::into)),
            ("--data-dir", self.data_dir.as_deref().map(Path::to_string_lossy)),
            ("--site", self.site.as_deref().map(Into::into)),
        ];
        let quoted = values
            .iter()
            .filter_map(|(flag, value)| Some(format!(" {flag} {}", shlex::try_quote(value.as_ref()?).ok()?)));
        quoted.chain(self.selector.local.then(|| " --local".to_owned())).collect()
    }

    /// Returns options that select the same cluster in any directory and environment, whatever the current context becomes.
    ///
    /// # Errors
    /// Fails like [`Self::select`].
    pub fn pinned(&self) -> Result<Self, CliError> {
        let selected = self.select()?;
        let selector = ClusterSelector {
            kubeconfig: Some(std::path::absolute(&selected.path).map_err(CliError::file(&selected.path))?),
            context: selected.entry().map(|named| named.name),
            local: false,
        };
        Ok(Self { selector, data_dir: None, site: self.site.clone() })
    }

    /// Like [`Self::flags`] of [`Self::pinned`], for kubectl. That reaches a site through a path of the hub's URL.
    ///
    /// # Errors
    /// Fails like [`Self::select`].
    pub fn kubectl_flags(&self) -> Result<String, CliError> {
        let flags = Self { site: None, ..self.pinned()? }.flags();
        let Some(site) = &self.site else { return Ok(flags) };

        let selected = self.select()?;
        let hub = selected.server().ok_or_else(|| invalid(&selected.path, "the context has no server"))?;
        let url = format!("{}{PROXY_PATH}/{site}", hub.trim_end_matches('/'));
        let url = shlex::try_quote(&url).map_err(|error| invalid(&selected.path, error))?;
        Ok(format!("{flags} --server {url}"))
    }

    /// Returns the local cluster if these options select it, whether or not it exists yet.
    ///
    /// # Errors
    /// Fails like [`Self::select`].
    pub fn local_cluster(&self) -> Result<Option<LocalCluster>, CliError> {
        Ok(local_cluster_of(&self.select()?).filter(|_| self.site.is_none()))
    }

    /// Returns the selected context, whose file need not exist. In order of precedence: `--context`, `--kubeconfig`,
    /// `--data-dir`, `--local`, `KUBECONFIG`, a server in the configured or default data directory, `~/.kube/config` if
    /// it has a current context, and the cluster on this host.
    ///
    /// # Errors
    /// Fails if a flag names a context or cluster that does not exist, or if the user has no credentials for the
    /// cluster.
    pub fn select(&self) -> Result<KubeContext, CliError> {
        if let Some(name) = &self.selector.context {
            return self.find_context(name);
        }
        if let Some(path) = self.selector.kubeconfig.clone() {
            return Ok(KubeContext::current(path));
        }
        if let Some(dir) = &self.data_dir {
            return admin_kubeconfig(dir).map(KubeContext::current);
        }
        if self.selector.local {
            return host_context();
        }

        if let Some(path) = listed_kubeconfigs().into_iter().next() {
            return Ok(KubeContext::current(path));
        }
        if let Some(path) = local_kubeconfig()? {
            return Ok(KubeContext::current(path));
        }
        let user = user_kubeconfig()?;
        if is_configured(&user) { Ok(KubeContext::current(user)) } else { host_context() }
    }

    /// Searches `--kubeconfig`, or else the admin kubeconfig of `--data-dir` and the files that kubectl reads.
    fn find_context(&self, name: &str) -> Result<KubeContext, CliError> {
        let paths = match &self.selector.kubeconfig {
            Some(path) => vec![path.clone()],
            None => {
                let admin = self.data_dir.iter().map(|dir| dir.join(ADMIN_KUBECONFIG));
                admin.chain([user_kubeconfig()?]).chain(listed_kubeconfigs().into_iter().skip(1)).collect()
            }
        };

        let mut known = Vec::new();
        for path in paths.iter().filter(|path| path.exists()) {
            let kubeconfig = Kubeconfig::read_from(path).map_err(|error| invalid(path, error))?;
            if kubeconfig.contexts.iter().any(|named| named.name == name) {
                return Ok(KubeContext { path: path.clone(), name: Some(name.to_owned()) });
            }
            known.extend(kubeconfig.contexts.into_iter().map(|named| named.name));
        }

        let files = paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" or ");
        Err(LocateError::NoContext { name: name.to_owned(), files, known }.into())
    }

    /// Adds the advice inside the client, because many callers turn its errors into text.
    fn client_with_advice(&self, build: fn(&KubeContext) -> Result<Client, CliError>) -> Result<Client, CliError> {
        let context = self.select()?;
        if local_cluster_of(&context).is_some() && !context.path.exists() {
            return Err(LocateError::NotConfigured.into());
        }
        let client = context.read().and_then(|_| build(&context)).map_err(|error| match error {
            CliError::Kubeconfig { path, reason } => invalid(&path, format!("{reason}; {}", self.advice())),
            error => error,
        })?;

        let options = self.clone();
        let advice = Arc::new(LazyLock::new(move || match local_cluster_of(&context) {
            Some(local) if !local.is_running() => {
                "the local cluster is stopped; start it with `coracle run`".to_owned()
            }
            _ => format!("this is {}; {}", describe(&context), options.advice()),
        }));
        let namespace = client.default_namespace().to_owned();
        let site = self.site.clone();
        let service = tower::service_fn(move |mut request: http::Request<_>| {
            let client = client.clone();
            let advice = advice.clone();
            let uri = site.as_ref().map(|site| format!("{PROXY_PATH}/{site}{}", request.uri()).parse::<http::Uri>());
            async move {
                if let Some(uri) = uri {
                    *request.uri_mut() = uri.map_err(|error| kube::Error::HttpError(error.into()))?;
                }
                client.send(request).await.map_err(|error| match error {
                    kube::Error::Service(source) => {
                        kube::Error::Service(ConnectError { source, advice: String::clone(&advice) }.into())
                    }
                    error => error,
                })
            }
        });
        Ok(Client::new(service, namespace))
    }

    /// Tells a user whose cluster is unusable how to select another.
    fn advice(&self) -> String {
        const OTHER: &str = "select a cluster with --kubeconfig or --context";

        let names_a_file = self.selector.kubeconfig.is_some() || self.data_dir.is_some();
        if !has_roles() {
            OTHER.to_owned()
        } else if !names_a_file && matches!(host_context(), Err(CliError::Locate(LocateError::NoCredentials(_)))) {
            format!("{OTHER}, or run `{ACCESS_COMMAND}` and use the one on this host with --local")
        } else {
            format!("{OTHER}, or the one on this host with --local")
        }
    }
}

/// Selects the cluster on this host: a server in the configured or default data directory, the user's context for a
/// cluster that runs in place of the [`LocalCluster`], or else the latter.
fn host_context() -> Result<KubeContext, CliError> {
    if let Some(path) = local_kubeconfig()? {
        return Ok(KubeContext::current(path));
    }
    if !has_roles() {
        return Err(LocateError::NoAccess.into());
    }

    let local = LocalCluster::locate()?;
    let Some(cluster) = local.conflicting_cluster() else { return Ok(KubeContext::current(local.kubeconfig())) };

    let trusting = listed_kubeconfigs().into_iter().chain(home_kubeconfig()).find_map(|path| {
        let name = cluster.context_in(&Kubeconfig::read_from(&path).ok()?)?;
        Some(KubeContext { path, name: Some(name) })
    });
    Ok(trusting.ok_or(LocateError::NoCredentials(cluster.address))?)
}

fn local_cluster_of(context: &KubeContext) -> Option<LocalCluster> {
    LocalCluster::locate().ok().filter(|local| has_roles() && local.kubeconfig() == context.path)
}

fn describe(context: &KubeContext) -> String {
    if local_cluster_of(context).is_some() {
        return "the local cluster".to_owned();
    }
    let name = context.entry().map(|named| named.name).unwrap_or_default();
    format!("context {name:?} of {}", context.path.display())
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
    Ok(local_data_dirs()?.into_iter().map(|dir| dir.join(ADMIN_KUBECONFIG)).find(|path| path.exists()))
}

/// Finds the data directory of a local server, like [`local_kubeconfig`], or else that of the [`LocalCluster`]. Returns
/// the first candidate if none has server state.
///
/// # Errors
/// Fails if the configuration file is invalid.
pub fn local_server_dir() -> Result<PathBuf, CliError> {
    let mut dirs = local_data_dirs()?;
    dirs.extend(LocalCluster::locate().map(|local| local.data_dir().to_owned()));
    let with_state = dirs.iter().find(|dir| data_dir::has_server_state(dir));
    Ok(with_state.or(dirs.first()).cloned().unwrap_or_default())
}

fn local_data_dirs() -> Result<Vec<PathBuf>, CliError> {
    let configured = CONFIGURED_DATA_DIRS.get().map(|read| read()).transpose();
    let mut dirs = configured.map_err(CliError::HostConfig)?.unwrap_or_default();
    dirs.push(PathBuf::from(data_dir::SERVER_DEFAULT));
    Ok(dirs)
}

/// Returns the path of the admin kubeconfig in a server's data directory.
///
/// # Errors
/// Fails if the directory contains none.
pub fn admin_kubeconfig(data_dir: &Path) -> Result<PathBuf, CliError> {
    let path = data_dir.join(ADMIN_KUBECONFIG);
    match path.try_exists() {
        Ok(true) => Ok(path),
        Ok(false) => Err(LocateError::NoCluster(data_dir.to_owned()).into()),
        Err(error) => Err(read_error(&path, error)),
    }
}

/// Builds the error for an unusable kubeconfig.
pub fn invalid(path: &Path, reason: impl ToString) -> CliError {
    CliError::Kubeconfig { path: path.to_owned(), reason: reason.to_string() }
}

fn read_error(path: &Path, error: io::Error) -> CliError {
    if error.kind() == io::ErrorKind::PermissionDenied && path.ends_with(ADMIN_KUBECONFIG) {
        return LocateError::ForeignKubeconfig(path.to_owned()).into();
    }
    CliError::file(path)(error)
}

/// Returns the path of the user's kubeconfig: the first entry of `KUBECONFIG`, or `~/.kube/config`.
///
/// # Errors
/// Fails if neither `KUBECONFIG` nor `HOME` is set.
pub fn user_kubeconfig() -> Result<PathBuf, CliError> {
    Ok(listed_kubeconfigs().into_iter().next().or_else(home_kubeconfig).ok_or(LocateError::HomeUnset)?)
}

/// Returns the entries of `KUBECONFIG`.
fn listed_kubeconfigs() -> Vec<PathBuf> {
    let paths = std::env::var_os("KUBECONFIG").unwrap_or_default();
    std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).collect()
}

fn home_kubeconfig() -> Option<PathBuf> {
    Some(PathBuf::from(std::env::var_os(HOME_VARIABLE)?).join(HOME_KUBECONFIG))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_flags_name_the_file_the_context_and_the_site() {
        let file = tempfile::Builder::new().prefix("my config").tempfile().unwrap();
        let kubeconfig = "current-context: a'; b
contexts: [{name: \"a'; b\", context: {cluster: hub}}]
clusters: [{name: hub, cluster: {server: 'https://hub:6443/'}}]";
        std::fs::write(&file, kubeconfig).unwrap();
        let selector = ClusterSelector { kubeconfig: Some(file.path().to_owned()), ..ClusterSelector::default() };
        let options = ClusterOptions { selector, data_dir: None, site: Some("north".to_owned()) };

        let hub = ["--kubeconfig", file.path().to_str().unwrap(), "--context", "a'; b"];
        let url = format!("https://hub:6443{PROXY_PATH}/north");
        let words = |flags: String| shlex::split(&flags).unwrap();
        assert_eq!(words(options.pinned().unwrap().flags()), [&hub[..], &["--site", "north"]].concat());
        assert_eq!(words(options.kubectl_flags().unwrap()), [&hub[..], &["--server", &url]].concat());
    }
}
