//! Static Pods, which are defined by manifests on the node and run with or without an API server.
//!
//! ```text
//!   files ── inotify ──► manifest.rs ──► pods.rs ──► pod/worker ──► mirrors.rs ──► API server
//! ```

mod manifest;
mod mirrors;

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use fs_utils::watch::FsWatch;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::{events::Severity, pod::PodExt, retry::API_BACKOFF};

pub use mirrors::{Mirrors, mirrored_uid};

use self::manifest::Manifest;
use crate::{context::Context, pods::Pods};

/// Maximum size of a manifest.
const BYTES_MAX: u64 = 10 << 20;

/// Error and warning messages by manifest path.
type ManifestErrors = HashMap<PathBuf, String>;

/// Watches `path`, a directory of manifests or a single one, and runs its Pods until the task is cancelled.
pub async fn follow(path: PathBuf, context: Arc<Context>, files: FsWatch, pods: Pods) {
    let mut reported = ManifestErrors::new();
    let mut backoff = API_BACKOFF;

    // Keep the old watch until the new one exists, so that no change is missed in between.
    let mut watch;

    loop {
        // The directory may not exist yet, so watch its nearest existing ancestor.
        let dir = path.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/"));
        watch = files.watch_entries(dir);

        let from = path.clone();
        let node = context.config.node_name.clone();
        let now = context.config.clock.now();
        let reading = tokio::task::spawn_blocking(move || read_all(&from, &node, now));
        let Ok((found, errors)) = reading.await else { return };
        for (file, message) in errors.iter().filter(|(file, message)| reported.get(*file) != Some(*message)) {
            let file = file.display();
            tracing::error!(%file, message, "invalid static pod manifest");
            let message = format!("Could not process manifest file {file}: {message}");
            context.recorder.node(None, Severity::Warning, "InvalidStaticPod", message);
        }

        reported = errors;
        let is_known = found.is_some();
        if let Some(found) = found {
            pods.replace_static_pods(found);
        }

        match &watch {
            Ok(watch) if is_known => {
                backoff.reset();
                watch.changed().await;
            }
            Ok(_) => backoff.wait().await,
            Err(error) => {
                tracing::error!(%error, dir = %dir.display(), "failed to watch static pod directory");
                backoff.wait().await;
            }
        }
    }
}

/// Returns the Pods of all valid manifests and the errors of the others. If the directory exists but cannot be read,
/// returns `None` so that the current static Pods keep running.
fn read_all(path: &Path, node: &str, now: Timestamp) -> (Option<Vec<Arc<Pod>>>, ManifestErrors) {
    let mut errors = ManifestErrors::new();
    let files = match manifest_files(path) {
        Ok(files) => files,
        Err(error) => {
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            let outcome = if is_missing { "running no static pods" } else { "keeping the current static pods" };
            errors.insert(path.to_owned(), format!("{error}: {outcome}"));
            return (is_missing.then(Vec::new), errors);
        }
    };

    let mut pods: Vec<(Arc<Pod>, PathBuf)> = Vec::new();
    for file in files {
        let read = match read_file(&file) {
            // An empty file is probably still being written.
            Ok(text) if text.is_empty() => continue,
            Ok(text) => manifest::read(text.as_bytes(), &file, node, now),
            // The file was removed after the directory was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => Err(error.into()),
        };

        let find_duplicate = |pod: &Pod| {
            let mut others = pods.iter();
            others.find(|(other, _)| (other.namespace(), other.name()) == (pod.namespace(), pod.name()))
        };

        match read {
            Ok(Manifest { pod, problems }) => {
                if let Some((_, other)) = find_duplicate(&pod) {
                    errors.insert(file, format!("pod {} is already defined in {}", pod.name(), other.display()));
                    continue;
                }
                if !problems.is_empty() {
                    errors
                        .insert(file.clone(), format!("ignoring unknown or duplicate fields: {}", problems.join(", ")));
                }
                pods.push((Arc::new(pod), file));
            }
            Err(error) => {
                errors.insert(file, error.to_string());
            }
        }
    }

    (Some(pods.into_iter().map(|(pod, _)| pod).collect()), errors)
}

/// Lists a directory's non-hidden files in name order, or returns `path` itself if it is a file.
fn manifest_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if path.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let is_hidden = |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let entries = std::fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files: Vec<_> = entries.collect::<io::Result<_>>()?;
    files.retain(|file| !is_hidden(file) && !file.is_dir());
    files.sort();
    Ok(files)
}

fn read_file(path: &Path) -> io::Result<String> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.len() > BYTES_MAX {
        return Err(io::Error::other(format!("manifest is too large ({} bytes)", metadata.len())));
    }
    fs_utils::text::read(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_manifest_does_not_affect_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("write succeeds");

        let pod = |name: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{containers: [{{name: c, image: i}}]}}}}"
            )
        };
        write("b.yaml", &pod("web"));
        write("a.json", &pod("db"));
        write("c.yaml", &pod("web"));
        write("d.yaml", "x");
        write("empty", "");
        write(".b.yaml.swp", "x");

        let (pods, errors) = read_all(dir.path(), "n", Timestamp::UNIX_EPOCH);
        let pods = pods.expect("a readable directory");
        assert_eq!(pods.iter().map(|pod| pod.name()).collect::<Vec<_>>(), ["db-n", "web-n"]);

        let error_for = |name: &str| errors.get(&dir.path().join(name)).map(String::as_str).unwrap_or_default();
        assert!(error_for("c.yaml").starts_with("pod web-n is already defined in"), "{errors:?}");
        assert!(error_for("d.yaml").starts_with("couldn't parse as pod") && errors.len() == 2, "{errors:?}");
        let (pods, errors) = read_all(&dir.path().join("none"), "n", Timestamp::UNIX_EPOCH);
        assert_eq!((pods.map(|pods| pods.len()), errors.len()), (Some(0), 1));

        // A path component is a file rather than a directory.
        let (pods, errors) = read_all(&dir.path().join("a.json/none"), "n", Timestamp::UNIX_EPOCH);
        assert!(pods.is_none() && errors.len() == 1, "{errors:?}");
    }
}
