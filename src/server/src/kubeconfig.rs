//! The administrator's files: the kubeconfig, and the certificate of etcd's clients. They are written at start and kept
//! current while the server runs: with all servers of the cluster, and with certificates that have not ended.
//!
//! kubectl knows one server a cluster. The others stand in an extension that it keeps and ignores: Coracle's own verbs
//! turn to whichever of them answers.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use auth::pki;
use component_base::SharedClock;
use raft::{Member, RaftStore};

use crate::{ServerError, certificates::Renewed};

/// The longest sleep, where nobody tells that the clock was set.
const LOOK_EVERY: Duration = Duration::from_secs(3600);
/// The shortest: what cannot be renewed is tried again, but not without a pause.
const PAUSE: Duration = Duration::from_secs(1);

/// Where all servers are, this one first, as URLs.
pub fn urls(own: &str, members: &[Member]) -> Vec<String> {
    let mut urls = vec![format!("https://{own}")];
    for member in members {
        let url = format!("https://{}", member.server.api_address);
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

/// The administrator's kubeconfig.
pub struct AdminKubeconfig {
    /// Where it is.
    pub path: PathBuf,
    /// This server, `host:port`.
    pub own: String,
    /// The cluster's authority, PEM.
    pub authority: String,
    /// The administrator's certificate.
    pub admin: Arc<Renewed>,
}

impl AdminKubeconfig {
    /// Writes it, with these members, unless it is what was `written`; what is there then.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write(&self, members: &[Member], written: &str) -> Result<String, ServerError> {
        let servers = urls(&self.own, members);
        let text = pki::kubeconfig(&servers, &self.authority, "kubernetes-admin", &self.admin.certified());
        if text != written {
            pki::write_private(&self.path, text.as_bytes())?;
        }
        Ok(text)
    }

    /// Writes it anew whenever the members change or its certificate gets old, for ever.
    pub async fn keep(self, mut written: String, store: RaftStore, clock: SharedClock) {
        let mut changes = store.membership();
        loop {
            let members = changes.borrow_and_update().clone();
            match self.write(&members, &written) {
                Ok(text) => written = text,
                Err(error) => tracing::warn!(%error, "the administrator's kubeconfig is out of date"),
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = over(&self.admin, &clock) => {}
            }
        }
    }
}

/// What came of writing at a start. Where the disk is full, what an earlier start left at `path` does: a server starts all the same,
/// since nobody can make room in its store while it does not run.
///
/// # Errors
/// When there is nothing from before.
pub fn or_as_before<T: Default>(written: Result<T, ServerError>, path: &Path) -> Result<T, ServerError> {
    match written {
        Err(error) if path.exists() => {
            tracing::warn!(%error, path = %path.display(), "it stays as it was");
            Ok(T::default())
        }
        written => written,
    }
}

/// What a client of etcd's API needs, in a folder of its own.
pub struct EtcdClient {
    /// The folder.
    pub folder: PathBuf,
    /// The authority of etcd's API, PEM.
    pub authority: String,
    /// The client's certificate.
    pub client: Arc<Renewed>,
}

impl EtcdClient {
    /// Writes it.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write(&self) -> Result<(), ServerError> {
        pki::create_private_dir(&self.folder)?;
        let client = self.client.certified();
        let write = |name: &str, text: &str| pki::write_private(&self.folder.join(name), text.as_bytes());
        write("ca.crt", &self.authority)?;
        write("client.crt", &client.certificate)?;
        Ok(write("client.key", &client.key)?)
    }

    /// Writes it anew whenever its certificate gets old, for ever.
    pub async fn keep(self, clock: SharedClock) {
        loop {
            over(&self.client, &clock).await;
            if let Err(error) = self.write() {
                tracing::warn!(%error, "the certificate of etcd's clients is out of date");
            }
        }
    }
}

/// Returns when another certificate is to be shown than at first.
async fn over(shown: &Renewed, clock: &SharedClock) {
    let mut jump = clock.jump();
    let life = shown.life();
    loop {
        tokio::select! {
            () = tokio::time::sleep(life.left(clock.now()).clamp(PAUSE, LOOK_EVERY)) => {}
            () = &mut jump => jump = clock.jump(),
        }
        if !life.holds(clock.now()) {
            return;
        }
    }
}

/// Where all servers are that a kubeconfig's cluster names.
pub fn servers_of(cluster: &kube::config::Cluster) -> Vec<String> {
    let extensions = cluster.extensions.iter().flatten();
    let mut listed = extensions.filter(|extension| extension.name == pki::SERVERS_EXTENSION);
    let listed = listed.find_map(|extension| serde_json::from_value::<Vec<String>>(extension.extension.clone()).ok());
    listed.filter(|listed| !listed.is_empty()).unwrap_or_else(|| cluster.server.iter().cloned().collect())
}

/// Where all servers are that the kubeconfig in a file names.
///
/// # Errors
/// When it cannot be read, or names none.
pub fn servers_in(path: &Path) -> Result<Vec<String>, ServerError> {
    let failed = |source| ServerError::File { path: path.to_owned(), source };
    let text = std::fs::read_to_string(path).map_err(failed)?;
    let kubeconfig =
        kube::config::Kubeconfig::from_yaml(&text).map_err(|error| failed(std::io::Error::other(error)))?;
    let cluster = kubeconfig.clusters.iter().find_map(|named| named.cluster.as_ref());
    let servers = cluster.map(servers_of).unwrap_or_default();
    if servers.is_empty() { Err(failed(std::io::Error::other("it names no server"))) } else { Ok(servers) }
}

#[cfg(test)]
mod tests {
    use component_base::{SystemClock, clock::ManualClock};

    use super::*;

    fn member(id: u64, address: &str) -> Member {
        let server = raft::Server { api_address: address.to_owned(), ..raft::Server::default() };
        Member { id, server, voter: true, leader: false, corrupt: false, silent: false }
    }

    #[test]
    fn a_kubeconfig_names_all_servers_and_this_one_first() {
        let folder = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let authority = auth::ClusterCa::open_or_create(folder.path(), &SystemClock).unwrap();
        let believed = authority.certificate_pem().to_owned();
        let admin =
            Renewed::new("admin", &clock, None, move |now| authority.client("kubernetes-admin", &[], now)).unwrap();
        let path = folder.path().join("admin.kubeconfig");
        let own = AdminKubeconfig { path: path.clone(), own: "10.0.0.2:6443".to_owned(), authority: believed, admin };
        own.write(&[], "").unwrap();
        assert_eq!(servers_in(&path).unwrap(), ["https://10.0.0.2:6443"]);
        let members = [member(1, "10.0.0.1:6443"), member(2, "10.0.0.2:6443"), member(3, "[::1]:7")];
        let written = own.write(&members, "").unwrap();
        assert_eq!(servers_in(&path).unwrap(), ["https://10.0.0.2:6443", "https://10.0.0.1:6443", "https://[::1]:7"]);
        let kubeconfig = kube::config::Kubeconfig::read_from(&path).unwrap();
        let cluster = kubeconfig.clusters[0].cluster.as_ref().unwrap();
        assert_eq!(cluster.server.as_deref(), Some("https://10.0.0.2:6443"), "kubectl's");
        std::fs::remove_file(&path).unwrap();
        own.write(&members, &written).unwrap();
        assert!(!path.exists(), "what has not changed is not written");
    }

    #[test]
    fn what_an_earlier_start_wrote_does_where_the_disk_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("admin.kubeconfig");
        let full = || Err(ServerError::File { path: path.clone(), source: std::io::ErrorKind::StorageFull.into() });
        assert!(or_as_before::<String>(full(), &path).is_err());
        std::fs::write(&path, "before").unwrap();
        assert_eq!(or_as_before::<String>(full(), &path).unwrap(), "");
    }

    #[tokio::test]
    async fn a_clock_that_is_set_is_noticed_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let manual = Arc::new(ManualClock::new(jiff::Timestamp::UNIX_EPOCH));
        let clock: SharedClock = manual.clone();
        let authority = auth::ClusterCa::open_or_create(folder.path(), &*clock).unwrap();
        let admin = Renewed::new("admin", &clock, None, move |now| authority.client("a", &[], now)).unwrap();
        let mut noticed = Box::pin(over(&admin, &clock));
        assert!(futures::poll!(&mut noticed).is_pending());
        manual.set("2026-12-01T00:00:00Z".parse().unwrap());
        tokio::time::timeout(LOOK_EVERY / 60, noticed).await.expect("long before it would look by itself");
    }

    #[test]
    fn a_kubeconfig_of_somebody_else_names_one_server_or_none() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config");
        std::fs::write(&path, "{apiVersion: v1, kind: Config, clusters: [{name: a, cluster: {server: 'https://b'}}]}")
            .unwrap();
        assert_eq!(servers_in(&path).unwrap(), ["https://b"]);
        std::fs::write(&path, "{apiVersion: v1, kind: Config, clusters: []}").unwrap();
        assert!(servers_in(&path).unwrap_err().to_string().contains("names no server"));
    }
}
