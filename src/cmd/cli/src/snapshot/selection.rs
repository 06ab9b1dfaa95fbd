//! The steps that all restores into a running cluster share: selecting the snapshot, unpacking it, and confirming.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use cli_base::{CliError, output::print_hint};
use client::{RestoreOptions, prompt::confirm, temp_dir};
use component_base::{Clock, OsEntropy, SystemClock, blocking, errors::printable};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, ResourceExt};
use server::snapshot::{self, Entry, GuestData, Header, Objects, PartialFile, SnapshotError, SnapshotFile};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::{LocalServer, restore::Source};
use crate::HostError;

/// The namespace whose UID identifies a cluster.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// A failure of a restore into a running cluster.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("no snapshot found in {0}; pass the path or s3:// URL of one")]
    NoSnapshot(PathBuf),
    #[error("the snapshot has no volumes; they are saved only with --volumes or the option snapshot-volumes")]
    NoVolumes,
    #[error("{0} is a snapshot of another cluster than the selected one; to restore from it anyway, pass its path")]
    OtherCluster(PathBuf),
    #[error("namespace {0} does not exist; create it with `kubectl create namespace {0}`, and repeat this command")]
    NoNamespace(String),
    #[error("nothing was changed; pass --yes to replace {0} without a prompt")]
    NotConfirmed(String),
}

/// The part of a snapshot that a restore needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    GuestData,
    Volumes,
}

/// The selected snapshot. Dropping it deletes its download and what was unpacked.
pub struct Selection {
    pub file: SnapshotFile,
    is_named: bool,
    is_confirmed: bool,
    scratch: Option<TempDir>,
    _download: Option<PartialFile>,
}

impl Selection {
    /// Finds the snapshot, and prints which one it is. `data_dir` is that of the server on this host.
    pub async fn find(options: &RestoreOptions, data_dir: Option<&Path>, part: Part) -> Result<Self, HostError> {
        let server = LocalServer { data_dir: data_dir.map(Path::to_owned), s3_env_file: options.s3_env_file.clone() };
        let server_dir = snapshot::server_dir(&server.data_dir()?);
        let transfer_dir = server.transfer_dir();
        let location = match &options.snapshot {
            Some(location) => location.clone(),
            None => match server.snapshot_dir()? {
                dir if dir.try_exists().is_ok_and(|exists| !exists) => return Err(RestoreError::NoSnapshot(dir).into()),
                dir => dir,
            },
        };

        let (location, download) = Source { file: location, key_file: None, server }.fetch(&transfer_dir).await?;
        let (path, header) = find_newest(&location, snapshot::list(&location)?, part)?;
        let name = if download.is_some() { "the snapshot".into() } else { path.to_string_lossy() };
        let age = apimachinery::duration::human(SystemClock.now().duration_since(header.created).as_secs().max(0));
        print_hint(&format!("using {}, saved {age} ago at {:.0}", printable(&name), header.created));
        if part == Part::Volumes && header.volumes == 0 {
            return Err(RestoreError::NoVolumes.into());
        }

        Ok(Self {
            file: SnapshotFile { path, key_file: options.key_file.clone(), server_dir },
            is_named: options.snapshot.is_some(),
            is_confirmed: options.yes,
            scratch: None,
            _download: download,
        })
    }

    /// Unpacks the API objects, for a restore into `client`'s cluster.
    pub async fn objects(&mut self, client: &Client) -> Result<Objects, HostError> {
        let objects = self.unpack(Objects::unpack).await?;
        self.check_cluster(client, &objects).await?;
        Ok(objects)
    }

    /// Unpacks the data of a namespace, for a restore into the namespace of that name in `client`'s cluster.
    pub async fn guest_data(&mut self, client: &Client, namespace: &str) -> Result<GuestData, HostError> {
        let name = namespace.to_owned();
        let data = self.unpack(move |file, dir| GuestData::unpack(file, dir, &name, Arc::new(OsEntropy))).await?;
        self.check_cluster(client, &data.objects).await?;

        match Api::<Namespace>::all(client.clone()).get_opt(namespace).await? {
            Some(_) => Ok(data),
            None => Err(RestoreError::NoNamespace(namespace.to_owned()).into()),
        }
    }

    /// Fails unless the user agrees to replace `target`, or has passed `--yes`.
    pub async fn confirm(&self, target: String) -> Result<(), HostError> {
        let question = format!("Replace {target}? All changes since the snapshot are lost.");
        // On another thread, so that this one can handle a signal.
        if self.is_confirmed || spawn_blocking(move || confirm(&question)).await.unwrap_or(false) {
            return Ok(());
        }
        Err(RestoreError::NotConfirmed(target).into())
    }

    /// Deletes what was unpacked. Its reader must have been dropped.
    pub fn discard_unpacked(&mut self) {
        self.scratch = None;
    }

    async fn unpack<T: Send + 'static>(
        &mut self,
        unpack: impl FnOnce(&SnapshotFile, &Path) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<T, HostError> {
        let dir = self.scratch.insert(scratch_dir()?).path().to_owned();
        let file = self.file.clone();
        Ok(blocking::run(move || unpack(&file, &dir)).await?)
    }

    /// The current context can select another cluster than the one whose snapshots are on this host.
    async fn check_cluster(&self, client: &Client, objects: &Objects) -> Result<(), HostError> {
        if self.is_named {
            return Ok(());
        }

        let current = Api::<Namespace>::all(client.clone()).get(SYSTEM_NAMESPACE).await?.uid();
        if current == Some(objects.namespace_uid(SYSTEM_NAMESPACE)?) {
            return Ok(());
        }
        Err(RestoreError::OtherCluster(self.file.path.clone()).into())
    }
}

/// Creates a temporary directory that only this user can read.
pub fn scratch_dir() -> Result<TempDir, CliError> {
    let parent = temp_dir();
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let dir = tempfile::Builder::new().prefix("coracle-restore-").permissions(private).tempdir_in(&parent);
    dir.map_err(CliError::file(&parent))
}

/// Returns the newest of the `entries` of `location`. For volumes, it prefers a snapshot that has any.
fn find_newest(location: &Path, entries: Vec<Entry>, part: Part) -> Result<(PathBuf, Header), HostError> {
    let has_readable = entries.iter().any(|entry| entry.header.is_ok());
    let mut snapshots = Vec::new();
    let mut unreadable = Vec::new();
    for Entry { path, header, .. } in entries {
        match header {
            Ok(header) => snapshots.push((path, header)),
            Err(error) if !has_readable || matches!(error, SnapshotError::TooNew) => return Err(error.into()),
            Err(error) => unreadable.push((path, error)),
        }
    }

    if part == Part::Volumes && snapshots.iter().any(|(_, header)| header.volumes > 0) {
        snapshots.retain(|(_, header)| header.volumes > 0);
    }
    let (path, newest) = snapshots.pop().ok_or_else(|| RestoreError::NoSnapshot(location.to_owned()))?;

    let may_be_newer =
        |(other, _): &(PathBuf, _)| !newest.follows(&other.file_name().unwrap_or_default().to_string_lossy());
    if let Some((other, cause)) = unreadable.into_iter().find(may_be_newer) {
        let [unreadable, readable] = [other, path].map(|path| path.display().to_string());
        return Err(SnapshotError::NewestUnreadable { unreadable, cause: cause.to_string(), readable }.into());
    }

    match snapshots.iter().rfind(|(_, other)| newest.predates(other.created)) {
        Some((later, _)) => {
            let by_revision = path.display().to_string();
            Err(SnapshotError::Ambiguous { by_revision, by_time: later.display().to_string() }.into())
        }
        None => Ok((path, newest)),
    }
}
