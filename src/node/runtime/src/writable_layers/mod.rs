//! The writable layers that outlive their containers. A Pod requests one with [`pod_annotations::written_files::WRITTEN_FILES`].
//!
//! ```text
//!   VOLUMES/written-files/NAMESPACE_UID/APP/POD/    a layer that is named after its first Pod
//!   the root of a volume that is mounted at `/`     a layer that all of the app's Pods use
//!
//!   LAYER/files/         the upper directory of a Linux container, or the root of a Wasm container
//!         work/          the overlayfs work directory
//!         image.json     tells the image's files from those that the app has written
//!         preferred      marks the layer that moves into a volume first
//! ```
//!
//! A layer outside a volume is deleted with its Pod only if it has no data. Otherwise the app's next Pod on the node uses it, or moves it
//! into its volume. [`crate::pods`] decides which containers may use a layer at the same time.
//!
//! Containers can change all of a layer's content, so no symlink in it is followed. Everything here blocks.

mod layer;
mod patterns;
pub mod seed;
#[cfg(test)]
mod tests;
mod tree;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fs_utils::{files::create_private_dir, ignore_not_found, untrusted::remove_tree};

pub use self::{
    layer::{Classifier, FILES_DIR, Layer},
    patterns::Patterns,
};

/// The directory with the files that apps have written, beside the local volumes. Each layer is three levels below it.
pub const WRITTEN_FILES_DIR: &str = "written-files";

/// The layers that the Pods of one app have, or have left, on this node.
#[derive(Debug, Clone)]
pub struct AppLayers {
    dir: PathBuf,
}

impl AppLayers {
    /// `root` is the runtime's root directory.
    ///
    /// # Errors
    /// Fails unless the names are path components.
    pub fn new(root: &Path, namespace: &str, namespace_uid: &str, app: &str) -> io::Result<Self> {
        Ok(Self { dir: child(&namespace_dir(root, namespace, namespace_uid)?, app)? })
    }

    /// Returns the layer of a Pod, which need not exist.
    pub fn of_pod(&self, pod: &str) -> io::Result<Layer> {
        child(&self.dir, pod).map(Layer::new)
    }

    /// Returns each layer with the name of its Pod. A preferred one is first, and the others are ordered by name.
    pub fn list(&self) -> io::Result<Vec<(String, Layer)>> {
        let entries = ignore_not_found(fs::read_dir(&self.dir).and_then(Iterator::collect::<io::Result<Vec<_>>>))?;
        let layer = |entry: fs::DirEntry| Some((entry.file_name().into_string().ok()?, Layer::new(entry.path())));

        let mut layers = Vec::from_iter(entries.into_iter().filter_map(layer));
        layers.sort_by_cached_key(|(pod, layer)| (!layer.is_preferred(), pod.clone()));
        Ok(layers)
    }

    /// Creates the directory that has the layers.
    pub fn create_dir(&self) -> io::Result<()> {
        if self.dir.exists() { Ok(()) } else { create_private_dir(&self.dir) }
    }
}

/// Deletes the layers of all apps in a Namespace that has no Pods left.
pub fn remove_namespace(root: &Path, namespace: &str, uid: &str) -> io::Result<()> {
    ignore_not_found(remove_tree(&namespace_dir(root, namespace, uid)?))
}

/// The directory is beside the local volumes, so that a layer moves into one without a copy.
fn namespace_dir(root: &Path, namespace: &str, uid: &str) -> io::Result<PathBuf> {
    child(&root.with_file_name("volumes").join(WRITTEN_FILES_DIR), &format!("{namespace}_{uid}"))
}

/// CRI does not restrict the characters of names and annotations.
fn child(dir: &Path, name: &str) -> io::Result<PathBuf> {
    if Path::new(name).file_name().is_none_or(|file_name| file_name != name) {
        return Err(io::Error::new(io::ErrorKind::InvalidFilename, format!("invalid name {name:?}")));
    }
    Ok(dir.join(name))
}
