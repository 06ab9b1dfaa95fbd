//! Imports the image archives of a directory, at start-up and when one changes.
//!
//! The runtime pins imported images, so image garbage collection skips them. Imports are recorded on disk, and an
//! archive is read again only if it has changed or one of its images is missing or damaged.

use std::{
    collections::{BTreeMap, HashMap},
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::Backoff;
use cri::v1;
use fs_utils::watch::FsWatch;
use kubelet_base::events::Severity;
use runtime_ipc::{import::import_images, protocol::FaultCode, rpc::CallError};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{context::Context, node::RuntimeLink, pods::Pods};

const RECORDS_FILE: &str = "image-archives.json";
const EXTENSIONS: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst"];
/// The delay after a failure that may be temporary. It grows long, since each attempt writes the archive to disk.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3_600));

/// Identifies a version of a file without reading it. Inode numbers are not stable on all file systems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Version {
    size: u64,
    /// Seconds and nanoseconds. Unlike the modification time, `cp -p` and reproducible builds do not preserve it.
    ctime: (i64, i64),
}

/// A successful import.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    version: Version,
    names: Vec<String>,
}

struct Importer {
    dir: PathBuf,
    context: Arc<Context>,
    pods: Pods,
    /// By file name.
    records: BTreeMap<String, Record>,
    /// The files that cannot be imported until they change.
    rejected: HashMap<String, Version>,
}

/// Watches `dir` until the task is cancelled.
pub async fn follow(
    dir: PathBuf,
    context: Arc<Context>,
    files: FsWatch,
    pods: Pods,
    mut runtime: watch::Receiver<RuntimeLink>,
) {
    // Without the records, all archives are imported again.
    let records = fs::read(context.config.root_dir.join(RECORDS_FILE)).ok();
    let records = records.and_then(|saved| serde_json::from_slice(&saved).ok()).unwrap_or_default();
    let mut importer = Importer { dir, context, pods, records, rejected: HashMap::new() };
    let mut backoff = BACKOFF;

    // Keep the old watch until the new one exists, so that no change is missed in between.
    let mut watch;

    while runtime.wait_for(|link| link.up).await.is_ok() {
        // The directory may not exist yet, so watch its nearest existing ancestor.
        watch = files.watch_entries(importer.dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/")));
        let is_complete = importer.import_changed().await;
        importer.context.images.set_importing(false);

        match &watch {
            Ok(watch) if is_complete => {
                backoff.reset();
                watch.changed().await;
            }
            Ok(watch) => {
                let _ = tokio::time::timeout(backoff.next_delay(), watch.changed()).await;
            }
            Err(error) => {
                tracing::error!(%error, dir = %importer.dir.display(), "failed to watch the image archive directory");
                backoff.wait().await;
            }
        }
    }
}

impl Importer {
    /// Imports the new and changed archives in name order. Returns `false` if a retry may succeed where this call
    /// failed.
    async fn import_changed(&mut self) -> bool {
        let archives = match list(&self.dir) {
            Ok(archives) if archives.is_empty() => return true,
            Ok(archives) => archives,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return true,
            Err(error) => {
                self.report(format!("failed to read {}: {error}", self.dir.display()));
                return false;
            }
        };
        self.records.retain(|file, _| archives.contains_key(file));
        self.rejected.retain(|file, version| archives.get(file) == Some(version));

        let mut is_complete = true;
        for (file, version) in archives {
            let record = self.records.get(&file).filter(|record| record.version == version);
            let mut is_imported = record.is_some();
            for name in record.map(|record| record.names.clone()).unwrap_or_default() {
                let Some(is_pinned) = self.is_pinned(name).await else { return false };
                is_imported &= is_pinned;
            }
            if !is_imported && !self.rejected.contains_key(&file) {
                is_complete &= self.import(file, version).await;
            }
        }
        is_complete
    }

    /// Returns `false` if the import should be retried.
    async fn import(&mut self, file: String, version: Version) -> bool {
        let path = self.dir.join(&file);
        if !EXTENSIONS.iter().any(|extension| file.ends_with(extension)) {
            self.report(format!("ignoring {}: its name does not end in {}", path.display(), EXTENSIONS.join(", ")));
            self.rejected.insert(file, version);
            return true;
        }

        self.context.images.set_importing(true);
        let response = import_images(&self.context.config.cri_socket, &path, None).await;
        // The archive may have been imported in part.
        self.pods.images_imported();

        match response {
            Ok(images) => {
                let names: Vec<String> = images.into_iter().map(|image| image.name).collect();
                let message = format!("Imported {} from {}", names.join(", "), path.display());
                self.records.insert(file, Record { version, names });
                self.save().await;
                self.context.recorder.node(None, Severity::Normal, "ImageArchiveImported", message);
                true
            }
            // The file is still being written, and closing it causes another attempt.
            Err(_) if Version::of(&path) != Some(version) => false,
            Err(error) => {
                let message = error.to_string();
                let path = path.to_string_lossy();
                let names_file = message.contains(&*path);
                self.report(if names_file { message } else { format!("failed to import {path}: {message}") });

                let is_invalid = matches!(error, CallError::Fault(fault) if fault.code() == FaultCode::Invalid);
                if is_invalid {
                    self.rejected.insert(file, version);
                }
                is_invalid
            }
        }
    }

    /// Returns whether an imported image is present and intact, or `None` if the runtime does not respond.
    async fn is_pinned(&self, name: String) -> Option<bool> {
        let image = Some(v1::ImageSpec { image: name, ..Default::default() });
        let request = v1::ImageStatusRequest { image, verbose: false };
        let status = self.context.cri.images.clone().image_status(request).await.ok()?;
        Some(status.into_inner().image.is_some_and(|image| image.pinned && crate::images::damage(&image).is_none()))
    }

    async fn save(&self) {
        let path = self.context.config.root_dir.join(RECORDS_FILE);
        let encoded = serde_json::to_vec(&self.records).expect("all keys are strings");
        let written = tokio::task::spawn_blocking(move || fs_utils::files::write_private(&path, &encoded)).await;
        if let Ok(Err(error)) = written {
            tracing::warn!(%error, "failed to write {RECORDS_FILE}; archives will be imported again at the next start");
        }
    }

    fn report(&self, message: String) {
        tracing::error!("{message}");
        self.context.recorder.node(None, Severity::Warning, "ImageArchiveFailed", message);
    }
}

impl Version {
    /// Returns `None` unless `path` is a regular file with content. An empty one is probably still being written.
    fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok().filter(|metadata| metadata.is_file() && metadata.len() > 0)?;
        Some(Self { size: metadata.len(), ctime: (metadata.ctime(), metadata.ctime_nsec()) })
    }
}

/// Lists the files of `dir` that are not hidden, by name.
fn list(dir: &Path) -> io::Result<BTreeMap<String, Version>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(version) = Version::of(&entry.path()).filter(|_| !name.starts_with('.')) {
            files.insert(name, version);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_regular_files_with_content_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in [("b.tar", "x"), ("a.tar", "x"), (".a.tar.Xy12", "x"), ("empty.tar", "")] {
            fs::write(dir.path().join(name), content).unwrap();
        }
        fs::create_dir(dir.path().join("directory.tar")).unwrap();
        std::os::unix::fs::symlink("a.tar", dir.path().join("link.tar")).unwrap();

        assert_eq!(Vec::from_iter(list(dir.path()).unwrap().into_keys()), ["a.tar", "b.tar", "link.tar"]);
    }

    #[test]
    fn stored_sample_opens() {
        let records: BTreeMap<String, Record> =
            serde_json::from_slice(include_bytes!("../testdata/image-archives.json")).unwrap();
        let version = Version { size: 10_240, ctime: (1_700_000_000, 5) };
        assert_eq!(records["apps.tar"], Record { version, names: vec!["registry.example/app:v1".to_owned()] });
    }
}
