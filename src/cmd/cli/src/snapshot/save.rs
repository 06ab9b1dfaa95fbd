//! `coracle snapshot save`.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use clap::Args;
use cli_base::{
    CliError,
    cluster::{ClusterOptions, ClusterSelector},
    output::{print_hint, print_line},
    shutdown,
};
use component_base::errors::printable;
use fs_utils::disk_budget::DiskBudget;
use futures::AsyncReadExt;
use http::Request;
use kube::Client;
use server::snapshot::{self, BackupRecord, Bucket, Header, PartialFile, volumes::Volume};
use tokio::time::timeout;

use super::{LocalServer, warn_about_missing_blobs};
use crate::HostError;

/// Limits the time for which an interrupted upload delays the exit.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct Save {
    /// A new file, an existing directory, or s3://BUCKET/PREFIX. Defaults to the snapshot directory of the server on
    /// this host
    path: Option<PathBuf>,
    /// Include the data of local PersistentVolumes
    #[arg(long)]
    volumes: bool,
    /// Tell `coracle doctor` that the file leaves the servers, as on a workstation or a network share. Implied for S3
    #[arg(long)]
    off_host: bool,
    #[command(flatten)]
    cluster: ClusterSelector,
    #[command(flatten)]
    server: LocalServer,
}

impl Save {
    /// Handles signals itself, because S3 keeps the parts of an upload that is not aborted.
    pub async fn run(self) -> Result<(), HostError> {
        let bucket = self.server.bucket(self.path.as_deref())?;
        tokio::select! {
            result = self.save(bucket.as_ref()) => return result,
            () = shutdown::listen()? => {}
        }

        if let Some(bucket) = bucket
            && timeout(ABORT_TIMEOUT, bucket.wait_for_aborts()).await.is_err()
        {
            print_hint("warning: failed to abort the upload, so its parts remain in the bucket");
        }
        Err(CliError::Exit(shutdown::INTERRUPTED).into())
    }

    async fn save(&self, bucket: Option<&Bucket>) -> Result<(), HostError> {
        let (location, header) = match bucket {
            Some(bucket) => self.save_to_bucket(bucket).await?,
            None => self.save_to_file().await?,
        };

        print_line(&location);
        print_hint(&format!(
            "Restoring it needs encryption key {}. Keep a copy of a server's server/encryption/keys apart from it.",
            header.key
        ));
        warn_about_missing_blobs(&header);

        if (bucket.is_some() || self.off_host)
            && let Err(error) = BackupRecord::write(&self.client()?, location, &header).await
        {
            print_hint(&format!(
                "warning: failed to record the backup for `coracle doctor`: {}",
                CliError::from(error)
            ));
        }

        if self.volumes {
            check_volumes(&header, &Volume::list(&self.client()?).await?)?;
        }
        Ok(())
    }

    fn client(&self) -> Result<Client, CliError> {
        ClusterOptions::new(self.cluster.clone(), self.server.data_dir.clone()).client()
    }

    async fn save_to_file(&self) -> Result<(String, Header), HostError> {
        let (dir, file) = match &self.path {
            Some(path) => split_target(path)?,
            None => (self.server.snapshot_dir()?, None),
        };

        let (partial, header) = download(&self.client()?, &dir, self.volumes).await?;
        let file = file.unwrap_or_else(|| unused_path(&dir, &header));
        partial.persist(&file)?;
        Ok((file.display().to_string(), header))
    }

    async fn save_to_bucket(&self, bucket: &Bucket) -> Result<(String, Header), HostError> {
        if let Some(url) = bucket.find_conflict().await? {
            return Err(HostError::SnapshotExists(url.into()));
        }

        let (partial, header) = download(&self.client()?, &self.server.transfer_dir(), self.volumes).await?;
        Ok((bucket.upload(partial.path(), &header).await?, header))
    }
}

/// Saves a snapshot without volumes under a new name in `dir`, and returns its path.
///
/// # Errors
/// Fails if the download does, or the directory is unusable.
pub async fn save_into(client: &Client, dir: &Path) -> Result<PathBuf, HostError> {
    let (partial, header) = download(client, dir, false).await?;
    let file = unused_path(dir, &header);
    partial.persist(&file)?;
    Ok(file)
}

fn unused_path(dir: &Path, header: &Header) -> PathBuf {
    dir.join(snapshot::manual_name(header, |name| dir.join(name).exists()))
}

async fn download(client: &Client, dir: &Path, volumes: bool) -> Result<(PartialFile, Header), HostError> {
    let request =
        Request::post(format!("{}?volumes={volumes}", snapshot::PATH)).body(Vec::new()).map_err(CliError::from)?;
    let mut body = pin!(client.request_stream(request).await?);

    let mut partial = PartialFile::create(dir, &format!("manual-{}", std::process::id()), DiskBudget::default())?;
    let mut buffer = vec![0; 256 << 10];
    loop {
        match body.read(&mut buffer).await {
            Ok(0) => break,
            Ok(count) => partial.write_all(&buffer[..count]).map_err(CliError::file(dir))?,
            Err(source) => return Err(CliError::System { action: "download the snapshot", source }.into()),
        }
    }

    let header = snapshot::verify(partial.path())?;
    Ok((partial, header))
}

/// Returns the directory to save into, and the file unless `path` is that directory.
fn split_target(path: &Path) -> Result<(PathBuf, Option<PathBuf>), HostError> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Ok((path.to_owned(), None));
    }
    if fs::symlink_metadata(path).is_ok() {
        return Err(HostError::SnapshotExists(path.to_owned()));
    }

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok((dir.to_owned(), Some(path.to_owned())))
}

/// Fails unless the snapshot has a consistent copy of each volume that is not excluded.
fn check_volumes(header: &Header, volumes: &[Volume]) -> Result<(), HostError> {
    let describe = |volume: &Volume| Some(format!("volume {}: {}", volume.claim, volume.warning.as_ref()?));
    let problems = Vec::from_iter(volumes.iter().filter_map(describe));
    if !problems.is_empty() {
        return Err(HostError::SnapshotIncomplete(printable(&problems.join("; "))));
    }

    if header.volumes == 0 && !volumes.is_empty() {
        print_hint("warning: the snapshot has no volumes, because all PVCs are excluded");
    }
    Ok(())
}
