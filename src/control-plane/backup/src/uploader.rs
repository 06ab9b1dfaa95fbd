//! Copies a server's newest scheduled snapshot to S3, and deletes its oldest there.
//!
//! This runs beside the schedule, so a slow or absent link delays no snapshot. A hidden file beside the snapshots has
//! the progress of the current upload, which therefore resumes after an outage or a restart.

use std::{
    convert::Infallible,
    fs::{self, File},
    io,
    path::PathBuf,
    time::Duration,
};

use component_base::{Backoff, blocking};
use event_recorder::Recorder;
use s3::Upload;
use tokio::sync::Notify;

use crate::{
    BackupRecord, Bucket, Header, S3Settings, SnapshotError, Source, directory,
    retention::{self, Candidate},
    schedule::{Files, catch_panic, warn},
};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(5));

#[derive(Clone)]
pub(crate) struct Uploader {
    pub files: Files,
    pub settings: S3Settings,
}

impl Uploader {
    /// `saved` announces each new snapshot.
    pub async fn run(self, source: &Source, saved: &Notify, events: &Recorder) -> Infallible {
        let mut backoff = BACKOFF;
        loop {
            if let Err(error) = catch_panic(self.sync_and_record(source)).await {
                let message = format!("failed to upload a snapshot to {}: {error}", self.settings.location);
                warn(events, "SnapshotUploadFailed", message);
                backoff.wait().await;
            } else {
                backoff.reset();
                saved.notified().await;
            }
        }
    }

    async fn sync_and_record(&self, source: &Source) -> Result<(), SnapshotError> {
        // Reading the credentials each time lets them be rotated without a restart.
        let bucket = self.blocking(|this| this.settings.open()).await?;
        let Some((name, header)) = self.upload_newest(&bucket).await? else { return Ok(()) };

        BackupRecord::write(&source.client()?, bucket.url(&name), &header).await?;
        self.delete_expired(&bucket, &name).await
    }

    async fn upload_newest(&self, bucket: &Bucket) -> Result<Option<(String, Header)>, SnapshotError> {
        // An older upload is finished first. On a slow link, none might ever complete otherwise.
        let progress = tokio::fs::read(self.progress_path()).await.unwrap_or_default();
        if let Ok(upload) = serde_json::from_slice(&progress) {
            self.finish(bucket, upload).await?;
        }

        // If the directory is unusable, the schedule reports it.
        let Ok(Some((name, header))) = self.blocking(|this| Ok(this.files.list()?.pop())).await else {
            return Ok(None);
        };
        if bucket.objects(&name).await?.is_empty() {
            // A file that the disk has corrupted must not displace a good one.
            let path = self.files.schedule.dir.join(&name);
            let size =
                self.blocking(move |_| directory::verify(&path).and_then(|_| Ok(path.metadata()?.len()))).await?;
            self.upload_inventory(bucket, name.clone()).await?;
            self.finish(bucket, bucket.client.start_upload(&name, size).await?).await?;
        }
        Ok(Some((name, header)))
    }

    /// The inventory precedes its snapshot, so that the retention never finds the snapshot without it.
    async fn upload_inventory(&self, bucket: &Bucket, snapshot: String) -> Result<(), SnapshotError> {
        let Some(name) = retention::inventory_name(&snapshot) else { return Ok(()) };
        if let Some(inventory) = self.blocking(move |this| this.files.read_inventory(&snapshot)).await? {
            bucket.client.put(&name, inventory.into()).await?;
        }
        Ok(())
    }

    async fn finish(&self, bucket: &Bucket, mut upload: Upload) -> Result<(), SnapshotError> {
        let sent = self.send_parts(bucket, &mut upload).await;
        match &sent {
            Ok(()) => tracing::info!(url = bucket.url(&upload.name), "uploaded a snapshot"),
            Err(SnapshotError::S3(error)) if error.is_transient() || error.is_unauthenticated() => return sent,
            // The upload cannot be resumed: its file may have expired, or a lifecycle rule may have aborted it.
            Err(_) => {
                if let Err(error) = abort(bucket, &upload).await {
                    tracing::debug!(%error, "failed to abort an upload");
                }
            }
        }

        // On a full disk, the file does not exist.
        let _ = self.blocking(|this| Ok(fs::remove_file(this.progress_path())?)).await;
        sent
    }

    async fn send_parts(&self, bucket: &Bucket, upload: &mut Upload) -> Result<(), SnapshotError> {
        let path = self.files.schedule.dir.join(&upload.name);
        let file = self.blocking(move |_| File::open(&path).map_err(SnapshotError::file("open", &path))).await?;
        loop {
            // A full disk must not keep the snapshot on the host.
            let progress = serde_json::to_vec(upload).map_err(io::Error::from)?;
            let saving =
                self.blocking(move |this| Ok(fs_utils::files::write_private(&this.progress_path(), &progress)?));
            if let Err(error) = saving.await {
                tracing::debug!(%error, "failed to save the progress of an upload");
            }

            if bucket.client.advance_upload(upload, &file).await? {
                return Ok(());
            }
        }
    }

    async fn delete_expired(&self, bucket: &Bucket, newest: &str) -> Result<(), SnapshotError> {
        let mut older = Vec::new();
        for (object, header) in bucket.headers(&self.files.prefix).await? {
            if matches!(header, Ok(_) | Err(SnapshotError::Archived)) && object.name != newest {
                older.push(self.candidate(bucket, object.name).await?);
            }
        }

        let newest = self.candidate(bucket, newest.to_owned()).await?;
        for name in retention::expired(&older, &newest, self.files.schedule.retention) {
            bucket.client.delete(&name).await?;
        }
        Ok(())
    }

    async fn candidate(&self, bucket: &Bucket, snapshot: String) -> Result<Candidate, SnapshotError> {
        if let Some(inventory) = bucket.read_inventory(&snapshot).await? {
            return Ok(Candidate::new(snapshot, Some(&inventory)));
        }

        // The inventory may be archived. The server retains the same last copies, so it has the inventories that
        // matter.
        let name = snapshot.clone();
        let inventory = self.blocking(move |this| this.files.read_inventory(&name)).await?;
        Ok(Candidate::new(snapshot, inventory.as_deref()))
    }

    fn progress_path(&self) -> PathBuf {
        self.files.schedule.dir.join(format!(".{}upload", self.files.prefix))
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<T, SnapshotError> {
        let this = self.clone();
        blocking::run(move || work(this)).await
    }
}

/// Deletes the parts of an upload, and its inventory unless an earlier attempt has completed it.
async fn abort(bucket: &Bucket, upload: &Upload) -> Result<(), s3::Error> {
    let aborted = bucket.client.abort_upload(upload).await;
    if let Some(name) = retention::inventory_name(&upload.name)
        && bucket.client.head(&upload.name).await?.is_none()
    {
        bucket.client.delete(&name).await?;
    }
    aborted
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, num::NonZeroUsize};

    use bytes::Bytes;
    use http::{Method, Request, Response};
    use s3::{Client, Config, HostTransport, Transport};
    use tempfile::TempDir;
    use test_support::{S3Server, s3_server};

    use super::*;
    use crate::{Schedule, format::tests::snapshot};

    /// Returns an uploader that retains two snapshots.
    fn uploader(server: &S3Server, dir: &TempDir) -> (Uploader, Bucket) {
        let env_file = dir.path().join("s3.env");
        fs::write(&env_file, server.env_file()).unwrap();
        let settings = S3Settings { location: "s3://bucket/site".parse().unwrap(), env_file: Some(env_file) };
        let bucket = settings.open().unwrap();

        let retention = NonZeroUsize::new(2).unwrap();
        let schedule =
            Schedule { dir: dir.path().into(), interval: Duration::MAX, retention, volumes: false, s3: None };
        let files = Files { schedule, disk_budget: Default::default(), prefix: "own-".to_owned() };
        (Uploader { files, settings }, bucket)
    }

    /// Rejects the requests with `method` whose path contains `pattern`, in ways that MinIO cannot.
    struct Rejecting {
        server: HostTransport,
        method: Method,
        pattern: &'static str,
        code: &'static str,
    }

    #[async_trait::async_trait]
    impl Transport for Rejecting {
        async fn fetch(&self, request: Request<Bytes>, limit: usize) -> io::Result<Response<Bytes>> {
            if request.method() == self.method && request.uri().path().contains(self.pattern) {
                let body = format!("<Error><Code>{}</Code></Error>", self.code);
                return Ok(Response::builder().status(403).body(body.into()).unwrap());
            }
            self.server.fetch(request, limit).await
        }
    }

    fn rejecting(server: &S3Server, method: Method, pattern: &'static str, code: &'static str) -> Client {
        let variables = BTreeMap::from(server.variables());
        let config = Config::new("s3://bucket/site".parse().unwrap(), |name| variables.get(name).cloned()).unwrap();
        let server = HostTransport::new(server.ca_pem.as_bytes()).unwrap();
        Client::new(config, Rejecting { server, method, pattern, code })
    }

    fn archiving(server: &S3Server, pattern: &'static str) -> Client {
        rejecting(server, Method::GET, pattern, "InvalidObjectState")
    }

    /// Returns the name of an incomplete snapshot.
    fn name_of(prefix: &str, revision: u64) -> String {
        format!("{prefix}19700101T000000Z-{revision}-incomplete.snapshot")
    }

    #[tokio::test]
    async fn archived_snapshot_is_skipped_unless_it_is_the_newest() {
        let server = s3_server!();
        let (_, mut bucket) = uploader(&server, &TempDir::new().unwrap());
        bucket.client.put("custom.snapshot", snapshot(1, 100).0.into()).await.unwrap();
        for revision in [9, 10] {
            bucket.client.put(&name_of("own-", revision), snapshot(revision, 100).0.into()).await.unwrap();
        }

        for (archived, warnings) in [("Z-9", 0), ("custom", 1)] {
            bucket.client = archiving(&server, archived);
            let download = bucket.download_newest(&mut Vec::new()).await.unwrap();
            assert_eq!(download.url, bucket.url(&name_of("own-", 10)));
            assert_eq!(download.warnings.len(), warnings, "{download:?}");
            let entries = bucket.list(true).await.unwrap();
            assert_eq!(entries.iter().filter(|entry| entry.header.is_ok()).count(), 2);
        }

        bucket.client = archiving(&server, "Z-10");
        let error = bucket.download_newest(&mut Vec::new()).await.unwrap_err();
        assert!(matches!(&error, SnapshotError::NewestArchived(url) if url.contains("Z-10")), "{error}");

        // Without a generated name, the time of the upload decides.
        bucket.client = archiving(&server, "custom");
        bucket.client.put("custom.snapshot", snapshot(11, 100).0.into()).await.unwrap();
        let error = bucket.download_newest(&mut Vec::new()).await.unwrap_err();
        assert!(matches!(&error, SnapshotError::NewestArchived(url) if url.contains("custom")), "{error}");
    }

    #[tokio::test]
    async fn damaged_snapshot_is_skipped_unless_it_is_the_newest() {
        let server = s3_server!();
        let (_, bucket) = uploader(&server, &TempDir::new().unwrap());
        bucket.client.put(&name_of("own-", 9), snapshot(9, 100).0.into()).await.unwrap();

        bucket.client.put(&name_of("own-", 8), "damaged".into()).await.unwrap();
        assert_eq!(bucket.download_newest(&mut Vec::new()).await.unwrap().url, bucket.url(&name_of("own-", 9)));

        bucket.client.put(&name_of("own-", 10), "damaged".into()).await.unwrap();
        let error = bucket.download_newest(&mut Vec::new()).await.unwrap_err();
        assert!(
            matches!(&error, SnapshotError::NewestUnreadable { readable, .. } if readable.contains("Z-9")),
            "{error}"
        );
    }

    #[tokio::test]
    async fn last_consistent_copy_is_retained_and_named_even_if_archived() {
        for archived in ["nothing", "own-"] {
            let server = s3_server!();
            let dir = TempDir::new().unwrap();
            let (uploader, mut bucket) = uploader(&server, &dir);
            bucket.client = archiving(&server, archived);

            // Volume a always changes, and b does from revision 9 on.
            for revision in 7..=12 {
                let name = name_of("own-", revision);
                let changed = if revision < 9 { r#"["a"]"# } else { r#"["a", "b"]"# };
                let inventory = format!(r#"{{"copied": ["a", "b"], "changed": {changed}, "missing": []}}"#);
                fs::write(dir.path().join(&name), snapshot(revision, 100).0).unwrap();
                fs::write(dir.path().join(format!("{name}.volumes")), inventory).unwrap();
                uploader.upload_newest(&bucket).await.unwrap();
                uploader.delete_expired(&bucket, &name).await.unwrap();
            }

            let bucket = uploader.settings.open().unwrap();
            let urls = [8, 11, 12].map(|revision| PathBuf::from(bucket.url(&name_of("own-", revision))));
            assert_eq!(Vec::from_iter(bucket.list(false).await.unwrap().into_iter().map(|entry| entry.path)), urls);
            let warnings = bucket.download_newest(&mut Vec::new()).await.unwrap().warnings;
            assert!(warnings[0].ends_with("a possibly inconsistent copy of volume a"), "{warnings:?}");
            assert!(warnings[1].ends_with(&format!("try {}", urls[0].display())), "{warnings:?}");
        }
    }

    #[tokio::test]
    async fn upload_resumes_after_its_credentials_expire() {
        let server = s3_server!();
        let dir = TempDir::new().unwrap();
        let (uploader, mut bucket) = uploader(&server, &dir);
        fs::write(dir.path().join("own-1.snapshot"), snapshot(1, 100).0).unwrap();
        bucket.client = rejecting(&server, Method::PUT, "own-", "ExpiredToken");
        uploader.upload_newest(&bucket).await.unwrap_err();

        let upload = serde_json::from_slice(&fs::read(uploader.progress_path()).unwrap()).unwrap();
        uploader.finish(&uploader.settings.open().unwrap(), upload).await.unwrap();
        assert_eq!(server.names("site"), ["own-1.snapshot"]);
    }

    #[tokio::test]
    async fn interrupted_upload_is_finished_before_a_newer_one() {
        let mut server = s3_server!();
        let dir = TempDir::new().unwrap();
        let (uploader, bucket) = uploader(&server, &dir);
        let older = snapshot(1, 100).0;
        fs::write(dir.path().join("own-1.snapshot"), &older).unwrap();
        let upload = bucket.client.start_upload("own-1.snapshot", older.len() as u64).await.unwrap();

        server.stop();
        let error = uploader.finish(&bucket, upload).await.unwrap_err();
        assert!(error.to_string().starts_with("failed to reach the S3 server"), "{error}");
        fs::write(dir.path().join("own-2.snapshot"), snapshot(2, 100).0).unwrap();
        server.restart();

        uploader.upload_newest(&bucket).await.unwrap();
        let revisions = bucket.list(true).await.unwrap().into_iter().map(|entry| entry.header.unwrap().revision);
        assert_eq!(revisions.collect::<Vec<_>>(), [1, 2]);
        assert!(!uploader.progress_path().exists());
    }

    #[tokio::test]
    async fn newest_snapshot_is_downloaded_only_if_revisions_and_times_agree() {
        let server = s3_server!();
        let (_, bucket) = uploader(&server, &TempDir::new().unwrap());
        let rehearsal = snapshot(9, 100).0;
        let mut real = snapshot(1, 100).0;
        bucket.client.put("a.snapshot", rehearsal.clone().into()).await.unwrap();
        bucket.client.put("b.snapshot", real.clone().into()).await.unwrap();
        let mut downloaded = Vec::new();
        bucket.download_newest(&mut downloaded).await.unwrap();
        assert_eq!(downloaded, rehearsal);

        let year = real.windows(4).position(|text| text == b"1970").unwrap();
        real[year..year + 4].copy_from_slice(b"1971");
        bucket.client.put("b.snapshot", real.into()).await.unwrap();
        assert!(matches!(bucket.download_newest(&mut downloaded).await, Err(SnapshotError::Ambiguous { .. })));
    }

    #[tokio::test]
    async fn last_uploaded_copy_of_a_volume_is_retained() {
        let server = s3_server!();
        let dir = TempDir::new().unwrap();
        let (uploader, bucket) = uploader(&server, &dir);

        // Volume a always fails, and b does from revision 3 on.
        for revision in 1..=6 {
            let name = format!("own-{revision}-incomplete.snapshot");
            let inventory = match revision {
                ..3 => r#"{"copied": ["b"], "missing": ["a"]}"#,
                3.. => r#"{"copied": [], "missing": ["a", "b"]}"#,
            };
            fs::write(dir.path().join(&name), snapshot(revision, 100).0).unwrap();
            fs::write(dir.path().join(format!("{name}.volumes")), inventory).unwrap();
            uploader.upload_newest(&bucket).await.unwrap();
            uploader.delete_expired(&bucket, &name).await.unwrap();
        }

        let files = |revision| ["", ".volumes"].map(|suffix| format!("own-{revision}-incomplete.snapshot{suffix}"));
        assert_eq!(server.names("site"), [2, 5, 6].map(files).concat());
        assert_eq!(bucket.list(true).await.unwrap().len(), 3);
    }

    #[tokio::test]
    async fn only_own_snapshots_expire_and_no_corrupt_one_is_uploaded() {
        let server = s3_server!();
        let dir = TempDir::new().unwrap();
        let (uploader, bucket) = uploader(&server, &dir);
        bucket.client.put("other-1.snapshot", snapshot(1, 100).0.into()).await.unwrap();

        for revision in [9, 10, 11] {
            fs::write(dir.path().join(format!("own-{revision}.snapshot")), snapshot(revision, 100).0).unwrap();
            let (name, _) = uploader.upload_newest(&bucket).await.unwrap().unwrap();
            uploader.delete_expired(&bucket, &name).await.unwrap();
        }
        fs::write(dir.path().join("own-12.snapshot"), &snapshot(12, 1000).0[..900]).unwrap();

        assert!(matches!(uploader.upload_newest(&bucket).await, Err(SnapshotError::Corrupt(_))));
        assert_eq!(server.names("site"), ["other-1.snapshot", "own-10.snapshot", "own-11.snapshot"]);
    }
}
