//! The node's image store.
//!
//! ```text
//!   ROOT/blobs/sha256/HEX      verified blobs
//!   ROOT/files/HEX/            files of Wasm images, by image ID
//!   ROOT/components/HEX/ID/    files of Spin components, by image ID and component ID
//!   ROOT/compiled/KEY/         machine code, by engine key
//!   ROOT/layers/HEX/           unpacked layers of Linux images, by chain ID
//!   ROOT/roots/                symlinks to the layer lists of containers
//!   ROOT/empty/                the lower directory for images without layers
//!   ROOT/images.json           the index of images and their names, with a copy in `images.json.copy`
//!   ROOT/partial/KEY/HEX       the downloads of unfinished pulls, by the digest of the image reference
//!   ROOT/tmp/                  incomplete files
//! ```
//!
//! **Guarantees.** An image enters `images.json` only after all its content is durable. A failed pull or import leaves
//! nothing behind, except that an interrupted pull keeps its content for a while for the retry, and its downloads also across a restart.
//! A crash otherwise leaves at most unreferenced content, which [`Store::open`] removes. A layer that a container uses is never
//! removed. Machine code is loaded only from `compiled/`, which only the store's user can write, and only after its
//! checksum has been verified. Other content is verified at its first use ([`Store::intact`]).

mod code;
mod extract;
mod index;
mod integrity;
mod lease;
mod linux;
mod tree_checksum;
mod wasm;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ffi::OsStr,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::{KeyedLocks, SharedClock};
use fs_utils::{DiskUsage, disk_budget::DiskBudget, mirror, repairs};
use oci::{Digest, Manifest};
use parking_lot::Mutex;
use signature::PublicKeys;

pub use self::integrity::UsableImage;
use self::{index::Index, integrity::Checks};
pub(crate) use self::{
    index::Names,
    lease::Lease,
    linux::{LayerFeed, LayerSource},
};
use crate::{
    Compiler, ImageError, ImageRecord, WasmImage,
    blobs::Blobs,
    compile::CodeCache,
    layers::Layers,
    linux::{LinuxConfig, LinuxImage},
    pull::Progress,
    root::Roots,
};

/// Configuration of a [`Store`].
#[derive(Debug, Clone)]
pub struct Config {
    /// The store's root directory.
    pub root: PathBuf,
    /// How Wasm binaries are compiled.
    pub compiler: Compiler,
    /// The largest linear memory that machine code supports, in bytes. Images are compiled again when it changes.
    pub memory_reservation: u64,
    /// The clock for image timestamps.
    pub clock: SharedClock,
    /// A pull fails if the registry sends nothing for this long.
    pub idle_timeout: Duration,
    /// Whether this node runs Linux containers. If not, Linux images are rejected before their layers are downloaded.
    /// Unpacking them requires root.
    pub linux: bool,
    /// The free space that new images must leave.
    pub disk_budget: DiskBudget,
    /// The settings for downloading the components that a Spin manifest names by URL or package.
    pub registries: crate::Registries,
    /// If set, only images that one of these keys has signed are added or used.
    pub signature_keys: Option<PublicKeys>,
}

impl Config {
    /// Returns the defaults: a 30 s idle timeout, and Linux images only when running as root.
    pub fn new(root: PathBuf, compiler: Compiler, clock: SharedClock) -> Self {
        let linux = rustix::process::geteuid().is_root();
        Self {
            root,
            compiler,
            memory_reservation: crate::MEMORY_RESERVATION_MAX,
            clock,
            idle_timeout: Duration::from_secs(30),
            linux,
            disk_budget: DiskBudget::default(),
            registries: crate::Registries::default(),
            signature_keys: None,
        }
    }
}

/// The node's image store: an index of images, their blobs, unpacked layers and compiled code.
#[derive(Debug)]
pub struct Store {
    pub(crate) config: Config,
    pub(crate) blobs: Blobs,
    code: CodeCache,
    pub(crate) layers: Layers,
    /// Tracks the layers that containers use.
    pub(crate) roots: Roots,
    /// Lock order: `index` before `leased`.
    pub(crate) index: Mutex<Index>,
    checks: Checks,
    /// The number of leases on each blob or layer.
    leased: Mutex<BTreeMap<Digest, usize>>,
    /// The content of interrupted pulls, by their key.
    partial_pulls: Mutex<HashMap<String, lease::PartialPull>>,
    /// One lock per image being pulled, layer being unpacked or binary being compiled, to avoid duplicate work.
    pub(crate) locks: KeyedLocks,
    /// The progress of running pulls, by full image reference.
    pub(crate) pulling: Mutex<HashMap<String, Arc<Progress>>>,
}

/// An image that is ready for its runtime.
#[derive(Debug, Clone)]
pub enum ResolvedImage {
    /// A compiled Wasm image.
    Wasm(WasmImage),
    /// An unpacked Linux image.
    Linux(LinuxImage),
}

impl ResolvedImage {
    /// Returns the image's entry in the index.
    pub fn record(&self) -> &ImageRecord {
        match self {
            Self::Wasm(image) => &image.record,
            Self::Linux(image) => &image.record,
        }
    }
}

/// An image that is being added to the store.
pub(crate) struct NewImage<'a> {
    /// The reference that was requested.
    pub image: &'a str,
    pub manifest: &'a Manifest,
    /// The raw manifest, whose digest is the image ID.
    pub bytes: &'a [u8],
    pub names: Names,
}

impl Store {
    /// Opens the store and removes anything that a previous process left incomplete.
    ///
    /// # Errors
    /// Fails if the root directory is unusable or the index cannot be read.
    pub fn open(config: Config) -> Result<Self, ImageError> {
        let root = &config.root;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(root).map_err(ImageError::io("create", root))?;

        let blobs = Blobs::open(root)?.with_budget(config.disk_budget);
        let open_code = || {
            let target = config.compiler.backend.host_target(config.memory_reservation)?;
            let code = CodeCache::new(&code_dir(root), &config.compiler, target)?;
            code.create_dir().map(|()| code)
        };
        let code =
            open_code().map_err(|error| ImageError::Compile { image: "any".to_owned(), problem: error.to_string() })?;

        let store = Self {
            layers: Layers::open(root.join("layers"))?,
            roots: Roots::open(root.join("roots"))?,
            index: Mutex::new(Index::read(&root.join("images.json"))?),
            checks: Checks::default(),
            leased: Mutex::default(),
            partial_pulls: Mutex::default(),
            locks: KeyedLocks::default(),
            pulling: Mutex::default(),
            blobs,
            code,
            config,
        };
        store.drop_incomplete_images()?;
        store.remove_unreferenced()?;
        store.adopt_spools();
        Ok(store)
    }

    /// Lists all images.
    pub fn list(&self) -> Vec<ImageRecord> {
        self.index.lock().images.values().cloned().collect()
    }

    /// Looks up an image by tag, digest or ID.
    pub fn status(&self, reference: &str) -> Option<ImageRecord> {
        self.index.lock().find(reference).cloned()
    }

    /// Looks up an image and prepares it for its runtime, compiling Wasm binaries that have no cached code.
    ///
    /// # Errors
    /// Fails if the image is not [usable](Self::usable), lacks a required signature or does not compile.
    pub async fn resolve(&self, reference: &str) -> Result<ResolvedImage, ImageError> {
        let record =
            self.usable(reference).ok_or_else(|| ImageError::NotFound { reference: reference.to_owned() })?.record;
        self.verify(reference, &record)?;
        if let Some(image) = self.linux_image(&record) {
            return Ok(ResolvedImage::Linux(image));
        }
        self.resolve_wasm(reference, record).await.map(ResolvedImage::Wasm)
    }

    /// Resolves the layer paths of a Linux image. Returns `None` for a Wasm image.
    pub(crate) fn linux_image(&self, record: &ImageRecord) -> Option<LinuxImage> {
        let linux = record.linux.as_ref()?;
        let layers = self.layers.stack(linux.layers.iter().map(|layer| &layer.chain));
        Some(LinuxImage { config: LinuxConfig::from_record(record, linux), layers, record: record.clone() })
    }

    /// Removes a tag or digest reference, or all of an image's references if given its ID. An unknown reference is not
    /// an error.
    ///
    /// An image without references is deleted along with the content that no other image needs, which can be slow.
    /// `used_by` returns a container that uses the image. It runs under the index lock, so a later lookup cannot find
    /// the removed image.
    ///
    /// # Errors
    /// Fails if the image is in use or the index cannot be written.
    pub fn remove(
        &self,
        reference: &str,
        used_by: impl FnOnce(&ImageRecord) -> Option<String>,
    ) -> Result<(), ImageError> {
        // The caller wants disk space, so drop partial pulls too.
        self.expire_partial_pulls(Duration::ZERO);
        self.change(|index| {
            if let Some(user) = index.find(reference).and_then(used_by) {
                return Err(ImageError::Used { image: reference.to_owned(), user });
            }
            index.remove_reference(reference);
            Ok(())
        })?
    }

    /// Returns the store's disk usage. The kubelet polls this, so it also expires the content of interrupted pulls.
    pub fn usage(&self) -> DiskUsage {
        self.expire_partial_pulls(lease::PARTIAL_PULL_TTL);
        let mut usage = DiskUsage::default();
        for entry in fs::read_dir(&self.config.root).into_iter().flatten().flatten() {
            // Layers are large and immutable, so their recorded usage is used instead of a walk.
            if entry.file_name() != "layers" {
                usage += DiskUsage::measure(&entry.path());
            }
        }

        let index = self.index.lock();
        let layers = index.images.values().filter_map(|image| image.linux.as_ref()).flat_map(|linux| &linux.layers);
        let layers: BTreeMap<_, _> = layers.map(|layer| (&layer.chain, layer.usage)).collect();
        layers.into_values().for_each(|layer| usage += layer);
        usage
    }

    /// Returns the store's root directory.
    pub fn root(&self) -> &Path {
        &self.config.root
    }

    pub(crate) fn files_dir(&self, id: &Digest) -> PathBuf {
        self.config.root.join("files").join(id.hex())
    }

    fn components_dir(&self, id: &Digest) -> PathBuf {
        self.config.root.join("components").join(id.hex())
    }

    /// Updates the index, on disk first, and removes content that is no longer referenced.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Index) -> T) -> Result<T, ImageError> {
        let mut index = self.index.lock();
        let mut next = index.clone();
        let outcome = change(&mut next);
        next.prune_checksums();
        if next == *index {
            return Ok(outcome);
        }

        next.index_names();
        let discard_removed = || {
            let removed = index.images.values().filter(|image| !next.images.contains_key(&image.id));
            self.discard(removed.flat_map(ImageRecord::content), &next)
        };
        let removes_image = index.images.keys().any(|id| !next.images.contains_key(id));
        let adds_image = next.images.keys().any(|id| !index.images.contains_key(id));

        let trash = match self.write_index(&next) {
            Ok(()) => discard_removed(),
            // On a full disk the content goes first. If the index still cannot be written, the next start drops the
            // incomplete images from it.
            Err(ImageError::Io { source, .. })
                if source.kind() == io::ErrorKind::StorageFull && removes_image && !adds_image =>
            {
                drop(discard_removed());
                if let Err(error) = self.write_index(&next) {
                    tracing::warn!(%error, "failed to record the removal of an image");
                }
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        *index = next;
        drop(index);

        // Deleting layers is slow, so it happens outside the lock.
        drop(trash);
        Ok(outcome)
    }

    /// Drops images whose content was deleted, so that they are pulled again.
    fn drop_incomplete_images(&self) -> Result<(), ImageError> {
        self.change(|index| {
            index.images.retain(|id, image| {
                let mut layers = image.linux.iter().flat_map(|linux| &linux.layers);
                // No registry may have an imported image, and it runs without its manifest.
                let is_runnable =
                    || image.imported && image.blobs.iter().all(|blob| blob == id || self.blobs.has(blob));
                let missing = match layers.find(|layer| !self.layers.has(&layer.chain)) {
                    Some(layer) => self.layers.path(&layer.chain),
                    None if self.blobs.has(id) || is_runnable() => return true,
                    None => self.blobs.path(id),
                };
                repairs::record(&missing, "it is missing", "removed its image");
                false
            });
        })
    }

    /// Removes unreferenced content and code compiled by other engine versions.
    fn remove_unreferenced(&self) -> Result<(), ImageError> {
        let index = self.index.lock();
        let needed: BTreeSet<String> = index.needed().into_iter().map(Digest::hex).collect();
        let images: BTreeSet<String> = index.images.keys().map(Digest::hex).collect();
        let root = &self.config.root;
        remove_others(&root.join("blobs/sha256"), |name| needed.contains(name))?;
        remove_others(&self.code.dir, |name| needed.contains(CodeCache::binary_of(name)))?;
        remove_others(&code_dir(root), |name| name == self.code.key)?;
        remove_others(&root.join("files"), |name| images.contains(name))?;
        remove_others(&root.join("components"), |name| images.contains(name))?;
        drop(self.discard(std::iter::empty(), &index));
        Ok(())
    }

    fn write_index(&self, index: &Index) -> Result<(), ImageError> {
        let path = self.config.root.join("images.json");
        let text = serde_json::to_vec_pretty(index).expect("serialization is infallible");
        mirror::write(&path, &text).map_err(ImageError::io("write", &path))
    }
}

/// Returns the directory of machine code in the store at `root`.
pub(crate) fn code_dir(root: &Path) -> PathBuf {
    root.join("compiled")
}

fn remove_others(dir: &Path, keep: impl Fn(&str) -> bool) -> Result<(), ImageError> {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.file_name().and_then(OsStr::to_str).is_some_and(&keep) {
            continue;
        }
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(ImageError::io("remove", path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
