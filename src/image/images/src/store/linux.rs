//! Adds Linux images to the store. Layers are fetched and unpacked concurrently, then committed lowest first.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs::File,
    io::Read,
};

use component_base::blocking;
use fs_utils::DiskUsage;
use futures::future::{BoxFuture, join_all};
use oci::{Descriptor, Digest, Platform};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{Lease, NewImage, Store};
use crate::{
    ImageError, ImageRecord, Layout,
    blobs::Blobs,
    layers::{LayerDigests, LayerError, Layers, UnpackedLayer, unpack},
    linux::{LayerRecord, LinuxPlan, LinuxRecord, PlannedLayer},
};

/// containerd's default for concurrent downloads.
const CONCURRENT_LAYERS: usize = 3;

/// A reader of a layer's bytes, and a future that must be polled to feed it. The future succeeds if the reader is
/// dropped.
pub(crate) type LayerFeed<'a> = (Box<dyn Read + Send>, BoxFuture<'a, Result<(), ImageError>>);

/// A source of layer blobs: a registry or the local blob store.
pub(crate) trait LayerSource: Sync {
    /// Starts reading a layer.
    fn open_layer<'a>(&'a self, layer: &'a Descriptor) -> Result<LayerFeed<'a>, ImageError>;

    /// Reports the total bytes that will be requested, for progress tracking.
    fn expect(&self, _bytes: u64) {}
}

/// Reads layers that an import has copied into the blob store.
impl LayerSource for Blobs {
    fn open_layer<'a>(&'a self, layer: &'a Descriptor) -> Result<LayerFeed<'a>, ImageError> {
        let path = self.path(&layer.digest);
        let file = File::open(&path).map_err(ImageError::io("open layer", path))?;
        Ok((Box::new(file), Box::pin(std::future::ready(Ok(())))))
    }
}

impl Store {
    /// Adds a Linux image, fetching from `source` only the layers that are not unpacked yet.
    pub(crate) async fn add_linux(
        &self,
        new_image: NewImage<'_>,
        plan: LinuxPlan,
        source: &dyn LayerSource,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let NewImage { image, manifest, bytes, names } = new_image;
        if !self.config.linux {
            return Err(ImageError::NeedsLinux { image: image.to_owned(), platform: Platform::host().to_string() });
        }

        let id = Digest::of(bytes);
        let blobs: BTreeSet<Digest> = manifest.config.iter().map(|config| config.digest).chain([id]).collect();
        let chains: Vec<Digest> = plan.layers.iter().map(|layer| layer.chain).collect();
        chains.iter().chain(&blobs).for_each(|content| lease.add(content));
        self.blobs.put(bytes)?;

        // Wait for other pulls that are unpacking the same layers. Locks are taken lowest layer first, which prevents
        // deadlock.
        let mut locks = HashMap::new();
        let mut missing = Vec::new();
        for layer in plan.layers.iter().filter(|layer| !self.has_layer(&layer.chain)) {
            let lock = self.locks.get(&layer.chain.to_string()).lock_owned().await;
            if !self.has_layer(&layer.chain) {
                locks.insert(layer.chain, lock);
                missing.push(layer);
            }
        }

        source.expect(missing.iter().map(|layer| layer.packed.size).sum());
        let queue = CommitQueue { chains: &chains, locks: locks.into(), ..CommitQueue::default() };
        self.fetch_all(image, &missing, source, &queue).await?;
        let usages = queue.usages.into_inner();
        let usage = |chain: &Digest| usages.get(chain).copied().unwrap_or_else(|| self.layer_usage(chain));
        let layers = chains.iter().map(|chain| LayerRecord { chain: *chain, usage: usage(chain) });
        let layers: Vec<LayerRecord> = layers.collect();

        let start = plan.start;
        let record = ImageRecord {
            id,
            tags: Default::default(),
            digests: Default::default(),
            size: layers.iter().map(|layer| layer.usage.bytes).sum::<u64>() + bytes.len() as u64,
            layout: Layout::Linux,
            program: None,
            program_name: String::new(),
            spin: None,
            assets: None,
            modules: None,
            linux: Some(LinuxRecord { layers, stop_signal: start.stop_signal.filter(|signal| !signal.is_empty()) }),
            blobs,
            has_files: false,
            entrypoint: start.entrypoint.unwrap_or_default(),
            cmd: start.cmd.unwrap_or_default(),
            env: start.env.unwrap_or_default(),
            working_dir: start.working_dir.unwrap_or_default(),
            user: start.user.unwrap_or_default(),
            since: self.config.clock.now().as_second(),
            imported: names.imported,
            imported_tags: Default::default(),
            signatures: Vec::new(),
        };
        self.insert(record, names)
    }

    /// Returns the disk usage of a layer that another pull unpacked.
    fn layer_usage(&self, chain: &Digest) -> DiskUsage {
        let index = self.index.lock();
        let mut known = index.images.values().filter_map(|image| image.linux.as_ref()).flat_map(|linux| &linux.layers);
        let known = known.find(|layer| layer.chain == *chain).map(|layer| layer.usage);
        drop(index);
        known.unwrap_or_else(|| DiskUsage::measure(&self.layers.path(chain)))
    }

    /// Fetches, unpacks and commits layers concurrently. The first failure cancels the rest, and no work continues
    /// after this returns.
    async fn fetch_all(
        &self,
        image: &str,
        missing: &[&PlannedLayer],
        source: &dyn LayerSource,
        queue: &CommitQueue<'_>,
    ) -> Result<(), ImageError> {
        let permits = Semaphore::new(CONCURRENT_LAYERS);
        let stop = CancellationToken::new();
        let failed = Mutex::new(None);
        let permits = &permits;
        let stop = &stop;
        let failure = &failed;
        let fetches = missing.iter().map(|layer| async move {
            let permit = permits.acquire().await;
            if stop.is_cancelled() {
                return;
            }

            let fetched = self.fetch(image, layer, source, stop).await;
            drop(permit);
            let committed = match fetched {
                Ok(unpacked) => {
                    self.remove_damaged_layer(&layer.chain);
                    queue.commit(&self.layers, layer.chain, unpacked).await
                }
                Err(error) => Err(error),
            };
            if let Err(error) = committed {
                // Report the first error. Later ones result from the cancellation.
                failure.lock().get_or_insert(error);
                stop.cancel();
            }
        });
        join_all(fetches).await;

        let Some(error) = failed.into_inner() else { return Ok(()) };
        let uncommitted = std::mem::take(&mut *queue.fetched.lock());
        blocking::run(move || drop(uncommitted)).await;
        Err(error)
    }

    async fn fetch(
        &self,
        image: &str,
        layer: &PlannedLayer,
        source: &dyn LayerSource,
        stop: &CancellationToken,
    ) -> Result<UnpackedLayer, ImageError> {
        let expected = LayerDigests { packed: layer.packed.digest, size: layer.packed.size, diff: layer.diff };
        let dir = self.blobs.scratch_dir()?;
        let (reader, feeding) = source.open_layer(&layer.packed)?;
        let unpacking = blocking::run(move || unpack(reader, expected, dir));

        let feeding = async {
            tokio::select! {
                fed = feeding => fed,
                // Dropping the feed truncates the input, which also stops the unpacker.
                () = stop.cancelled() => Ok(()),
            }
        };
        let (fed, unpacked) = tokio::join!(feeding, unpacking);
        fed?;

        unpacked.map_err(|error| match error {
            LayerError::Invalid(problem) => ImageError::Layout {
                image: image.to_owned(),
                problem: format!("layer {}: {problem}", layer.packed.digest),
            },
            LayerError::WrongDigest { what, expected, actual } => ImageError::WrongDigest {
                subject: format!("{what} of {image}"),
                expected: expected.to_string(),
                actual: actual.to_string(),
            },
            LayerError::System { path, source } => ImageError::Io { action: "unpack", path, source },
        })
    }
}

/// Commits an image's layers in order. Each layer is committed as soon as all lower ones are, so another image that
/// shares it does not wait for the rest of this pull.
#[derive(Default)]
struct CommitQueue<'a> {
    /// The image's chain IDs, lowest first.
    chains: &'a [Digest],
    /// The locks of uncommitted layers. Other pulls of the same layer wait on them.
    locks: Mutex<HashMap<Digest, OwnedMutexGuard<()>>>,
    fetched: Mutex<BTreeMap<Digest, UnpackedLayer>>,
    usages: Mutex<HashMap<Digest, DiskUsage>>,
    /// Serializes commits. Layers that arrive during one commit share the next one's sync.
    committing: tokio::sync::Mutex<()>,
}

impl CommitQueue<'_> {
    async fn commit(&self, layers: &Layers, chain: Digest, unpacked: UnpackedLayer) -> Result<(), ImageError> {
        self.usages.lock().insert(chain, unpacked.usage);
        self.fetched.lock().insert(chain, unpacked);
        let _committing = self.committing.lock().await;
        let (below, ready) = self.ready(layers);
        let committed: Vec<Digest> = ready.iter().map(|(chain, _)| *chain).collect();
        let layers = layers.clone();
        blocking::run(move || layers.commit(&below, ready)).await?;
        let mut locks = self.locks.lock();
        committed.iter().for_each(|chain| drop(locks.remove(chain)));
        Ok(())
    }

    /// Returns the layers below the lowest missing one, and those among them that are not committed yet.
    fn ready(&self, layers: &Layers) -> (Vec<Digest>, Vec<(Digest, UnpackedLayer)>) {
        let mut fetched = self.fetched.lock();
        let available = |chain: &&Digest| fetched.contains_key(*chain) || layers.has(chain);
        let below: Vec<Digest> = self.chains.iter().take_while(available).cloned().collect();
        let ready = below.iter().filter_map(|chain| fetched.remove_entry(chain)).collect();
        (below, ready)
    }
}

#[cfg(test)]
mod tests;
