//! The node's identity: TLS bootstrapping with a join token, then certificate rotation.
//!
//! ```text
//! token ─► TLS to a server whose CA matches the token's hash
//!       ─► CSR as system:bootstrap:ID ─► client certificate for system:node:NAME
//!       ─► CSR as the node            ─► the kubelet's serving certificate
//! ```
//!
//! Everything is persisted under `identity/` in the data directory, so a restart needs neither the token nor a server.
//! The cluster also renews expired certificates, as long as the Node object exists. [`Credentials`] can replace the
//! token.

mod cluster_info;
mod credentials;
mod discovery;
mod key_pair;
mod object_watch;
mod renewal;
mod repair;
mod request;
mod rotation_status;
mod trust;

use std::{
    convert::Infallible,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use api_client::pool::{self, Address, ClientCertificate, DialError, IdentityError, Pool, PoolConfig, Servers};
use bootstrap_token::JoinToken;
use component_base::{Backoff, SharedClock, SharedEntropy, Tasks};
use fs_utils::{
    data_dir, mirror,
    state_files::{self, FileError},
};
use futures::FutureExt;
use kubelet_base::tls::{ServingCertificate, TlsFiles};
use net_utils::tls::{CaMismatch, TrustBundle, pinned_client_config};
use rustls::pki_types::CertificateDer;
use tokio::sync::{Notify, watch};

pub use cluster_info::{ClusterInfo, InvalidNetwork};
pub use credentials::Credentials;
pub use key_pair::CertificateError;
pub use request::RequestError;

use crate::DataDir;
use key_pair::CertifiedKeyPair;
use request::CertificateKind;
use trust::Trust;

/// The backoff after every server has been tried.
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// How often a node whose clock is not synchronized requests the time of the servers.
const TIME_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// Errors from joining the cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// A state file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The node has never joined, and has no token.
    #[error(
        "this host has not joined a cluster ({} has no certificate): pass --join and --token-file, with a token from \
         `coracle token create --role agent`",
        dir.display()
    )]
    NotJoined {
        /// The identity directory.
        dir: PathBuf,
    },
    /// The client certificate has expired and the Node was deleted.
    #[error(
        "the node's certificate has expired and the cluster has no node {node:?}: start the agent with --token-file \
         and a new token from `coracle token create --role agent`"
    )]
    NodeDeleted {
        /// The node's name.
        node: String,
    },
    /// No server address is configured or persisted.
    #[error("no server address is known: pass --join https://HOST:PORT")]
    NoServer,
    /// The server's CA does not match the token.
    #[error("{address} is not a server of the token's cluster: {source}")]
    OtherCluster {
        /// The server.
        address: Address,
        /// The expected and actual CA hashes.
        source: CaMismatch,
    },
    /// The token and the data directory belong to different clusters.
    #[error(
        "{} belongs to a node of a cluster whose CA does not match the token: choose another --data-dir, \
         or omit --token-file",
        dir.display()
    )]
    OtherDirectory {
        /// The directory.
        dir: PathBuf,
    },
    /// The data directory belongs to a node with another name.
    #[error("{} belongs to the node {stored:?}, not {given:?}: a node cannot be renamed; choose another --data-dir", dir.display())]
    OtherName {
        /// The directory.
        dir: PathBuf,
        /// The persisted name.
        stored: String,
        /// The requested name.
        given: String,
    },
    /// The token was rejected.
    #[error(
        "the cluster rejected the token {id:?}: it is wrong, has expired or was deleted (the server's log shows \
         which); `coracle token create --role agent` creates a new one"
    )]
    Token {
        /// The token ID.
        id: String,
    },
    /// The token has another role.
    #[error("the token {id:?} is not an agent token: create one with `coracle token create --role agent` ({message})")]
    Role {
        /// The token ID.
        id: String,
        /// The API server's message.
        message: String,
    },
    /// The pre-signed credentials are invalid.
    #[error("failed to parse the node's credentials: {0}")]
    Credentials(#[source] CertificateError),
    /// The pre-signed credentials have expired.
    #[error("the node's credentials expired at {at}: create new ones with `coracle node credentials`")]
    CredentialsExpired {
        /// The expiry time.
        at: jiff::Timestamp,
    },
    /// A certificate was issued during a rotation.
    #[error("the issued certificate predates the latest certificate rotation")]
    Outdated,
    /// The CSR failed for another reason.
    #[error(transparent)]
    Request(RequestError),
    /// A certificate is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The persisted CA certificate is invalid.
    #[error("failed to load the node's stored CAs: {0}")]
    InvalidCa(#[from] net_utils::tls::TrustError),
}

/// Options for [`Identity::open`].
pub struct JoinConfig {
    /// Server addresses, in addition to the persisted ones.
    pub servers: Vec<Address>,
    /// The join token. It is used for the first join, and again if the Node has been deleted.
    pub token: Option<JoinToken>,
    /// Pre-signed credentials, as an alternative to the token.
    pub credentials: Option<Credentials>,
    /// The node name. Defaults to the persisted name, then to `host_name`.
    pub node_name: Option<String>,
    /// The host name.
    pub host_name: String,
    /// The wall clock.
    pub clock: SharedClock,
    /// The source of jitter.
    pub entropy: SharedEntropy,
}

/// The credentials and API client of a node that has joined.
pub struct Identity {
    node_name: String,
    trust: Trust,
    /// Notified when a renewed certificate has been persisted.
    renewed: Notify,
    pool: Pool,
    client: kube::Client,
    servers: Arc<Servers>,
    client_certificate: Arc<ClientCertificate>,
    serving: Arc<ServingCertificate>,
    cluster_info: ClusterInfo,
    virtual_ip: watch::Sender<Option<IpAddr>>,
    token: Option<JoinToken>,
    files: IdentityFiles,
    clock: SharedClock,
    entropy: SharedEntropy,
}

/// The paths of the identity files.
#[derive(Debug, Clone)]
struct IdentityFiles {
    dir: PathBuf,
}

impl IdentityFiles {
    fn of(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(data_dir::IDENTITY) }
    }
    fn ca(&self) -> PathBuf {
        self.dir.join(data_dir::CLUSTER_CA)
    }
    fn kubelet_ca(&self) -> PathBuf {
        self.dir.join("kubelet-ca.crt")
    }
    fn former_cas(&self) -> PathBuf {
        self.dir.join("former-cas.crt")
    }
    fn name(&self) -> PathBuf {
        self.dir.join("node-name")
    }
    fn client(&self) -> PathBuf {
        self.dir.join("kubelet-client.pem")
    }
    fn serving(&self) -> PathBuf {
        self.dir.join("kubelet-server.pem")
    }
    fn servers(&self) -> PathBuf {
        self.dir.join("servers.json")
    }
    fn cluster_info(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }
    fn host(&self) -> PathBuf {
        self.dir.join("host.json")
    }
    fn rejected_name(&self) -> PathBuf {
        self.dir.join("rejected-name")
    }
}

impl Identity {
    /// Whether a data directory holds the identity of a node that has joined.
    pub fn exists(data_dir: &Path) -> bool {
        mirror::exists(&IdentityFiles::of(data_dir).client())
    }

    /// Reads the name of the node that has used a data directory.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub fn stored_node_name(data_dir: &Path) -> Result<Option<String>, JoinError> {
        Ok(state_files::read(&IdentityFiles::of(data_dir).name())?.map(|name| name.trim().to_owned()))
    }

    /// The path of the node's client certificate and key.
    pub fn key_file(data_dir: &Path) -> PathBuf {
        IdentityFiles::of(data_dir).client()
    }

    /// The path of the cached [`ClusterInfo`]. Without it, the next start waits for a server.
    pub fn cluster_info_file(data_dir: &Path) -> PathBuf {
        IdentityFiles::of(data_dir).cluster_info()
    }

    /// The path of the record of the host that last ran as the node.
    pub fn host_file(data_dir: &Path) -> PathBuf {
        IdentityFiles::of(data_dir).host()
    }

    /// Whether another host was running as the node `name` when this one last tried to.
    pub fn was_rejected(data_dir: &Path, name: &str) -> bool {
        std::fs::read(IdentityFiles::of(data_dir).rejected_name()).is_ok_and(|rejected| rejected == name.as_bytes())
    }

    /// Records or clears the name for [`Self::was_rejected`].
    pub fn set_rejected(data_dir: &Path, name: Option<&str>) -> Result<(), FileError> {
        let path = IdentityFiles::of(data_dir).rejected_name();
        match name {
            Some(name) if Self::was_rejected(data_dir, name) => Ok(()),
            // It has no copy, which would outlive its removal by an earlier release.
            Some(name) => {
                fs_utils::files::write_private(&path, name.as_bytes()).map_err(|source| FileError::Io { path, source })
            }
            None => state_files::remove(&path),
        }
    }

    /// Loads the identity from the data directory, or joins the cluster.
    ///
    /// # Errors
    /// If the node cannot join. Unreachable servers are retried indefinitely.
    pub async fn open(data_dir: &DataDir, config: JoinConfig) -> Result<Self, JoinError> {
        let files = IdentityFiles::of(data_dir.path());
        state_files::create_private_dir(&files.dir)?;
        Self::repair(data_dir);
        let stored = match &config.credentials {
            Some(given) => Some(given.install(&files, &*config.clock)?),
            None => StoredIdentity::read(&files, &config, data_dir.path())?,
        };
        let given = config.credentials.as_ref().map_or(&config.servers, |given| &given.servers);
        let servers = Arc::new(Servers::open(&files.servers(), given)?);
        if servers.all().is_empty() {
            return Err(JoinError::NoServer);
        }

        let StoredIdentity { node_name, ca, client } = match stored {
            Some(stored) => stored,
            None => join(&files, &config, &servers).await?,
        };
        let client_certificate = Arc::new(ClientCertificate::default());
        client_certificate.set(client.pem(), client.pem())?;

        let trust = Trust::load(&files, &ca)?;
        let pool = Pool::new(PoolConfig {
            servers: servers.clone(),
            cas: trust.cluster.clone(),
            certificate: client_certificate.clone(),
            token: None,
            user_agent: pool::AGENT_USER_AGENT,
            first: None,
            connect_timeout: pool::AGENT_CONNECT_TIMEOUT,
            entropy: config.entropy.clone(),
        });
        let client = pool.client();
        let cluster_info = match ClusterInfo::load(&files.cluster_info())? {
            Some(cluster_info) => cluster_info,
            None => {
                let path = files.cluster_info();
                tokio::select! {
                    cluster_info = ClusterInfo::fetch(client.clone(), &path) => cluster_info,
                    never = follow_time(servers.clone(), trust.cluster.clone()) => match never {},
                }
            }
        };

        let serving = Arc::new(ServingCertificate::default());
        let JoinConfig { token, clock, entropy, .. } = config;
        Ok(Self {
            node_name,
            trust,
            renewed: Notify::new(),
            pool,
            client,
            servers,
            client_certificate,
            serving,
            cluster_info,
            virtual_ip: watch::Sender::default(),
            token,
            files,
            clock,
            entropy,
        })
    }

    /// The node's name.
    pub fn node_name(&self) -> &str {
        &self.node_name
    }

    /// An API client that authenticates as the node.
    pub fn client(&self) -> kube::Client {
        self.client.clone()
    }

    /// The connections of [`Self::client`].
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Closes the connections of [`Self::client`].
    pub fn disconnect(&self) {
        self.pool.close();
    }

    /// Opens a separate pool with the node's identity, for bulk transfers that would delay API requests.
    pub fn new_pool(&self, connect_timeout: Duration) -> Pool {
        Pool::new(PoolConfig {
            servers: self.servers.clone(),
            cas: self.trust.cluster.clone(),
            certificate: self.client_certificate.clone(),
            token: None,
            user_agent: pool::AGENT_USER_AGENT,
            first: self.pool.server(),
            connect_timeout,
            entropy: self.entropy.clone(),
        })
    }

    /// The known server addresses.
    pub fn servers(&self) -> &Arc<Servers> {
        &self.servers
    }

    /// The mutual-TLS client configuration for connections to other nodes' kubelets.
    pub fn kubelet_client_tls(&self) -> Arc<rustls::ClientConfig> {
        pool::tls(self.trust.kubelets.clone(), self.client_certificate.clone())
    }

    /// The kubelet's serving configuration. The certificate is filled in once the Node is registered.
    pub fn serving(&self) -> TlsFiles {
        TlsFiles { certificate: self.serving.clone(), client_cas: self.trust.cluster.clone() }
    }

    /// The cluster CAs that the node trusts, followed by those that it once trusted.
    ///
    /// # Errors
    /// If their files cannot be read.
    pub fn known_cluster_cas(&self) -> Result<Vec<CertificateDer<'static>>, JoinError> {
        Ok(trust::known_cluster_cas(&self.files)?)
    }

    /// The cluster-wide settings.
    pub fn cluster_info(&self) -> &ClusterInfo {
        &self.cluster_info
    }

    /// Subscribes to the virtual IP on which nodes serve. Only a changed value has come from a server.
    pub fn virtual_ip(&self) -> watch::Receiver<Option<IpAddr>> {
        self.virtual_ip.subscribe()
    }

    /// Rotates the certificates and tracks the server addresses until `tasks` stops. `node_client` sends the requests
    /// that depend on the Node.
    pub fn spawn_maintenance(self: Arc<Self>, node_client: kube::Client, tasks: &Tasks) {
        tasks.spawn("server-time", follow_time(self.servers.clone(), self.trust.cluster.clone()).map(drop));
        tasks.spawn("servers", self.servers.clone().follow(self.client()));
        let cluster_info = self.cluster_info.clone();
        let client = self.client();
        let path = self.files.cluster_info();
        let servers = self.servers.clone();
        let (announce, announced) = watch::channel(0);
        let virtual_ip = self.virtual_ip.clone();
        tasks.spawn("cluster-info", async move {
            cluster_info.follow(client, &path, &servers, announce, virtual_ip).await;
        });
        let identity = self.clone();
        tasks.spawn("trust", async move { identity.trust.follow(identity.client(), &identity.files, announced).await });
        tasks.spawn("rotation-status", rotation_status::report(self.clone(), node_client.clone()));
        tasks.spawn("client-certificate", renewal::client(self.clone()));
        tasks.spawn("serving-certificate", renewal::serving(self, node_client));
    }
}

async fn follow_time(servers: Arc<Servers>, cas: Arc<TrustBundle>) -> Infallible {
    server_time::follow(move || servers.all().to_vec(), cas, TIME_INTERVAL).await
}

/// The persisted identity of a node.
struct StoredIdentity {
    node_name: String,
    ca: String,
    client: CertifiedKeyPair,
}

impl StoredIdentity {
    fn read(files: &IdentityFiles, config: &JoinConfig, data_dir: &Path) -> Result<Option<Self>, JoinError> {
        let name = state_files::read(&files.name())?;
        let ca = state_files::read(&files.ca())?;
        let (Some(name), Some(ca), Some(client)) = (name, ca, CertifiedKeyPair::read(&files.client())?) else {
            let not_joined = || JoinError::NotJoined { dir: files.dir.clone() };
            return if config.token.is_some() { Ok(None) } else { Err(not_joined()) };
        };
        let node_name = name.trim().to_owned();
        if let Some(given) = config.node_name.clone().filter(|given| *given != node_name) {
            // A host that was rejected never owned the name, so it may join again under another.
            if config.token.is_some() && Identity::was_rejected(data_dir, &node_name) {
                return Ok(None);
            }
            return Err(JoinError::OtherName { dir: data_dir.to_owned(), stored: node_name, given });
        }

        let known = trust::known_cluster_cas(files)?;
        if config.token.as_ref().is_some_and(|token| !known.iter().any(|ca| token.matches_ca(ca))) {
            return Err(JoinError::OtherDirectory { dir: data_dir.to_owned() });
        }
        Ok(Some(Self { node_name, ca, client }))
    }
}

/// Joins the cluster. Everything is persisted before it is used, the certificate last.
async fn join(files: &IdentityFiles, config: &JoinConfig, servers: &Arc<Servers>) -> Result<StoredIdentity, JoinError> {
    let token = config.token.clone().ok_or_else(|| JoinError::NotJoined { dir: files.dir.clone() })?;
    let stored_name = state_files::read(&files.name())?.map(|name| name.trim().to_owned());
    let node_name = config.node_name.clone().or(stored_name).unwrap_or_else(|| config.host_name.clone());
    let ca = certificate_pem(&fetch_ca(servers, &token).await?);
    let client =
        bootstrap_certificate(servers, TrustBundle::from_pem(&ca)?, &node_name, &token, &config.entropy).await?;
    state_files::remove(&files.client())?;
    trust::reset(files, &ca)?;
    state_files::write(&files.name(), node_name.as_bytes())?;
    client.write(&files.client())?;
    tracing::info!(node = node_name, "joined the cluster");
    Ok(StoredIdentity { node_name, ca, client })
}

/// Fetches the CA certificate from any server, and verifies it against the token's hash.
async fn fetch_ca(servers: &Servers, token: &JoinToken) -> Result<CertificateDer<'static>, JoinError> {
    let mut backoff = JOIN_BACKOFF;
    let mut list = servers.watch();
    loop {
        let all = list.borrow_and_update().clone();
        let mut mismatch = None;
        let mut reasons = Vec::new();
        for address in all.iter() {
            let (tls, verifier) = pinned_client_config(token.ca_hash());
            let error = match pool::connect_tls(address, Arc::new(tls)).await {
                Ok(_) => match verifier.ca_certificate() {
                    Some(ca) => return Ok(ca.clone()),
                    None => continue,
                },
                Err(error) => error,
            };
            // The handshake may have failed because this host's clock is behind. The next attempt has the servers' time.
            if matches!(&error, DialError::Network { source, .. } if source.kind() == io::ErrorKind::InvalidData) {
                server_time::refresh(&all, verifier).await;
            }
            match ca_mismatch(&error) {
                Some(source) => mismatch = Some(JoinError::OtherCluster { address: address.clone(), source }),
                None => reasons.push(error.to_string()),
            }
        }

        // Retrying does not help if the server belongs to another cluster.
        if let Some(mismatch) = mismatch {
            return Err(mismatch);
        }
        if backoff.failures() == 0 {
            tracing::warn!(reasons = reasons.join("; "), "failed to reach any server; retrying");
        }

        backoff.wait().await;
    }
}

fn ca_mismatch(error: &DialError) -> Option<CaMismatch> {
    let DialError::Network { source, .. } = error else { return None };
    CaMismatch::from_io_error(source).cloned()
}

/// Requests a client certificate with the join token.
async fn bootstrap_certificate(
    servers: &Arc<Servers>,
    cas: Arc<TrustBundle>,
    node: &str,
    token: &JoinToken,
    entropy: &SharedEntropy,
) -> Result<CertifiedKeyPair, JoinError> {
    let pool = Pool::new(PoolConfig {
        servers: servers.clone(),
        cas,
        certificate: Arc::default(),
        token: Some(token.clone()),
        user_agent: pool::AGENT_USER_AGENT,
        first: None,
        connect_timeout: pool::AGENT_CONNECT_TIMEOUT,
        entropy: entropy.clone(),
    });

    let mut backoff = JOIN_BACKOFF;
    loop {
        let id = || token.id().to_owned();
        match request::certificate(pool.client(), node, &CertificateKind::Client).await {
            Ok(key_pair) => return Ok(key_pair),
            Err(RequestError::Unauthorized) => return Err(JoinError::Token { id: id() }),
            Err(RequestError::Forbidden(message)) => return Err(JoinError::Role { id: id(), message }),
            Err(error) if error.is_final() => return Err(JoinError::Request(error)),
            Err(error) => tracing::warn!(%error, "failed to get a client certificate; retrying"),
        }
        backoff.wait().await;
    }
}

fn certificate_pem(der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config)
}
