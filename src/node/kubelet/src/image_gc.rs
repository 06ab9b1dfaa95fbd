//! Image garbage collection. Unused images are removed, least recently used first, when their filesystem fills up or
//! when they exceed the maximum age.
//!
//! An image is kept if it was detected only recently, is used by a container (even an exited one), is needed by a Pod
//! on this node, or is pinned by the runtime.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use cri::v1;
use kubelet_base::{events::Severity, pod::PodExt, rpc::RpcError};
use tokio::time::{Instant, sleep};

use crate::{
    config::ConfigError,
    context::Context,
    eviction::{FileSystem, SignalObserver},
    pod::{image_volumes::image_sources, worker::Snapshot},
    pods::Pods,
};

/// The upstream image garbage collection period.
const GC_PERIOD: Duration = Duration::from_secs(300);

/// A failed or insufficient collection.
#[derive(Debug, thiserror::Error)]
pub enum ImageGcError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("{}: {source}", path.display())]
    FileSystem { path: PathBuf, source: io::Error },
    #[error("invalid capacity 0 on image filesystem")]
    ZeroCapacity,
    #[error("freed {freed} bytes, with errors in image deletion: [{}]", join(errors))]
    Remove { freed: u64, errors: Vec<RpcError> },
    #[error(
        "Insufficient free disk space on the node's image filesystem ({used_percent}% of {} used). Failed to free \
         sufficient space by deleting unused images (freed {freed} bytes). Investigate disk usage, as it could be used by \
         active images, logs, volumes, or other data.",
        format_size(*capacity)
    )]
    Insufficient { used_percent: i128, capacity: i64, freed: u64 },
}

/// The image garbage collection policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageGcPolicy {
    /// Disk usage, in percent, at which garbage collection starts.
    pub high_percent: u32,
    /// Disk usage, in percent, at which garbage collection stops.
    pub low_percent: u32,
    /// Minimum time since an image was first detected before it can be removed.
    pub age_min: Duration,
    /// Time after which an unused image is removed regardless of disk usage. Zero disables this.
    pub age_max: Duration,
}

impl ImageGcPolicy {
    /// Validates the policy.
    ///
    /// # Errors
    /// Fails if a threshold is out of range or two settings contradict each other.
    pub fn check(&self) -> Result<(), ConfigError> {
        let Self { high_percent, low_percent, age_min, age_max } = self;
        if *high_percent > 100 {
            return Err(ConfigError(format!("--image-gc-high-threshold {high_percent} must be between 0 and 100")));
        }

        if low_percent >= high_percent {
            return Err(ConfigError(format!(
                "--image-gc-low-threshold {low_percent} must be less than --image-gc-high-threshold {high_percent}"
            )));
        }

        if !age_max.is_zero() && age_max <= age_min {
            return Err(ConfigError("--image-maximum-gc-age must be greater than --image-minimum-gc-age".to_owned()));
        }
        Ok(())
    }

    /// Returns how much must be freed, if usage has reached the high threshold.
    fn excess(&self, disk: FileSystem) -> Option<Excess> {
        let available = i128::from(disk.space.available);
        let capacity = i128::from(disk.space.capacity);
        let used_percent = 100 - available * 100 / capacity.max(1);
        let to_free = capacity * i128::from(100 - self.low_percent) / 100 - available;
        (capacity > 0 && used_percent >= self.high_percent.into())
            .then(|| Excess { used_percent, bytes: u64::try_from(to_free).unwrap_or(0) })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Excess {
    used_percent: i128,
    bytes: u64,
}

/// Detection and last-use times, by image ID.
#[derive(Debug, Default)]
struct Records(HashMap<String, Record>);

#[derive(Debug)]
struct Record {
    first_detected: Instant,
    used: Option<Instant>,
}

/// An image that is eligible for removal.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UnusedImage {
    used: Option<Instant>,
    first_detected: Instant,
    id: String,
    size: u64,
}

impl Records {
    /// Records the current `images`, where `used` holds the IDs and names in use. Returns the rest in removal order.
    fn update(&mut self, images: Vec<v1::Image>, used: &HashSet<String>, now: Instant) -> Vec<UnusedImage> {
        let present: HashSet<&str> = images.iter().map(|image| image.id.as_str()).collect();
        self.0.retain(|id, _| present.contains(id.as_str()));

        let mut unused = Vec::new();
        for image in images {
            let record = self.0.entry(image.id.clone()).or_insert(Record { first_detected: now, used: None });
            let is_used = |name: &String| used.contains(name);
            if is_used(&image.id) || image.repo_tags.iter().chain(&image.repo_digests).any(is_used) {
                record.used = Some(now);
            } else if !image.pinned {
                unused.push(UnusedImage {
                    used: record.used,
                    first_detected: record.first_detected,
                    id: image.id,
                    size: image.size,
                });
            }
        }

        unused.sort_by(|one, other| {
            (one.used, one.first_detected, &one.id).cmp(&(other.used, other.first_detected, &other.id))
        });
        unused
    }
}

/// The image garbage collector.
pub struct ImageGc {
    context: Arc<Context>,
    pods: Pods,
    observer: Arc<SignalObserver>,
    /// Held throughout a collection, so that only one runs at a time.
    records: tokio::sync::Mutex<Records>,
    started_at: Instant,
}

impl ImageGc {
    /// Creates a collector that keeps the images that `pods` need.
    pub fn new(context: Arc<Context>, pods: Pods, observer: Arc<SignalObserver>) -> Self {
        Self { context, pods, observer, records: Default::default(), started_at: Instant::now() }
    }

    /// Collects periodically. Returns immediately if the policy disables collection.
    pub async fn run(self: Arc<Self>) {
        let policy = &self.context.config.options.image_gc;
        if policy.high_percent == 100 && policy.age_max.is_zero() {
            return;
        }

        let mut has_failed = false;
        loop {
            let outcome = self.collect(policy).await;
            if let Err(error) = &outcome {
                tracing::warn!(%error, "failed to garbage collect images");
                // Record an event only for repeated failures. The runtime may still have been starting.
                if has_failed {
                    self.context.recorder.node(None, Severity::Warning, "ImageGCFailed", error.to_string());
                }
            }
            has_failed = outcome.is_err();
            self.context.images.prune_records().await;
            sleep(GC_PERIOD).await;
        }
    }

    async fn collect(&self, policy: &ImageGcPolicy) -> Result<(), ImageGcError> {
        let mut records = self.records.lock().await;
        let now = Instant::now();
        let may_remove = !policy.age_max.is_zero() || policy.excess(self.disk().await?).is_some();
        let mut unused = self.unused(&mut records, now, may_remove).await?;
        if !may_remove {
            return Ok(());
        }

        if !policy.age_max.is_zero() && now.duration_since(self.started_at) > policy.age_max {
            let is_old =
                |image: &UnusedImage| now.duration_since(image.used.unwrap_or(image.first_detected)) > policy.age_max;
            let (old, others): (Vec<_>, Vec<_>) = unused.into_iter().partition(is_old);
            self.free(&old, u64::MAX).await?;
            unused = others;
        }

        let disk = self.disk().await?;
        let Some(Excess { used_percent, bytes }) = policy.excess(disk) else { return Ok(()) };
        unused.retain(|image| now.duration_since(image.first_detected) >= policy.age_min);
        let freed = self.free(&unused, bytes).await?;
        if freed >= bytes {
            return Ok(());
        }

        let error = ImageGcError::Insufficient { used_percent, capacity: disk.space.capacity, freed };
        self.context.recorder.node(None, Severity::Warning, "FreeDiskSpaceFailed", error.to_string());
        Err(error)
    }

    async fn disk(&self) -> Result<FileSystem, ImageGcError> {
        let dir = self.observer.image_dir().await.map_err(RpcError)?;
        let disk = FileSystem::of(dir).map_err(|source| ImageGcError::FileSystem { path: dir.into(), source })?;
        if disk.space.capacity == 0 {
            let error = ImageGcError::ZeroCapacity;
            self.context.recorder.node(None, Severity::Warning, "InvalidDiskCapacity", error.to_string());
            return Err(error);
        }
        Ok(disk)
    }

    /// Removes all unused images that have reached the minimum age, to relieve disk pressure.
    ///
    /// # Errors
    /// Fails if images cannot be listed or an eligible image cannot be removed.
    pub async fn delete_unused(&self) -> Result<(), ImageGcError> {
        self.delete_unused_for(self.context.config.options.image_gc.age_min).await
    }

    /// Like [`Self::delete_unused`], whatever their age.
    pub async fn delete_unused_now(&self) -> Result<(), ImageGcError> {
        self.delete_unused_for(Duration::ZERO).await
    }

    async fn delete_unused_for(&self, age_min: Duration) -> Result<(), ImageGcError> {
        let mut records = self.records.lock().await;
        let now = Instant::now();
        let mut unused = self.unused(&mut records, now, true).await?;
        unused.retain(|image| now.duration_since(image.first_detected) >= age_min);
        self.free(&unused, u64::MAX).await.map(drop)
    }

    /// Listing all containers is expensive, so unless the caller `may_remove` images, only the kubelet's own are
    /// considered.
    async fn unused(
        &self,
        records: &mut Records,
        now: Instant,
        may_remove: bool,
    ) -> Result<Vec<UnusedImage>, ImageGcError> {
        let mut images = self.context.cri.images.clone();
        let mut runtime = self.context.cri.runtime.clone();

        // List images before containers, so that an image that comes into use in between is seen as used.
        let present =
            images.list_images(v1::ListImagesRequest { filter: None }).await.map_err(RpcError)?.into_inner().images;
        let pods = self.pods.all();
        let own = pods.iter().flat_map(|snapshot| &snapshot.observed.containers);
        let mut used: HashSet<String> = own.map(|container| container.image_id.clone()).collect();
        if may_remove {
            let all = runtime.list_containers(v1::ListContainersRequest { filter: None }).await.map_err(RpcError)?;
            for container in all.into_inner().containers {
                used.extend([container.image_id, container.image_ref, container.image.unwrap_or_default().image]);
            }
        }

        for name in required_images(&self.pods.all()) {
            // An image that has not been pulled has no ID and needs no protection.
            used.extend(self.context.images.id_of(&name).await);
        }
        Ok(records.update(present, &used, now))
    }

    /// Removes images in order until `bytes` are freed. Returns the number of bytes freed.
    async fn free(&self, images: &[UnusedImage], bytes: u64) -> Result<u64, ImageGcError> {
        let mut freed = 0_u64;
        let mut errors = Vec::new();
        for image in images {
            if freed >= bytes {
                break;
            }

            let spec = v1::ImageSpec { image: image.id.clone(), ..Default::default() };
            let request = v1::RemoveImageRequest { image: Some(spec) };
            match self.context.cri.images.clone().remove_image(request).await {
                Ok(_) => {
                    tracing::info!(image = image.id, size = image.size, "removed unused image");
                    freed = freed.saturating_add(image.size);
                }
                Err(status) => errors.push(RpcError(status)),
            }
        }

        if errors.is_empty() { Ok(freed) } else { Err(ImageGcError::Remove { freed, errors }) }
    }
}

/// Returns the image references of containers that have not been created yet, and of image volumes.
fn required_images(pods: &[Snapshot]) -> HashSet<String> {
    let mut names = HashSet::new();
    for Snapshot { pod, observed, .. } in pods.iter().filter(|snapshot| !snapshot.is_terminal()) {
        let regular = pod.init_containers().iter().chain(pod.containers()).map(|one| (&one.name, &one.image));
        let all = regular.chain(pod.ephemeral_containers().iter().map(|one| (&one.name, &one.image)));
        names.extend(all.filter(|(name, _)| observed.latest(name).is_none()).filter_map(|(_, image)| image.clone()));
        names.extend(image_sources(pod).filter_map(|source| source.reference.clone()));
    }
    names
}

fn join(errors: &[RpcError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats a disk size like the upstream kubelet.
fn format_size(bytes: i64) -> String {
    let mut size = bytes as f64;
    let mut unit = "B";
    for larger in ["KiB", "MiB", "GiB", "TiB"] {
        if size < 1024.0 {
            break;
        }
        size /= 1024.0;
        unit = larger;
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{size:.1} {unit}") }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;
    use crate::pod::observed_pod::ObservedPod;

    const POLICY: ImageGcPolicy =
        ImageGcPolicy { high_percent: 85, low_percent: 80, age_min: Duration::from_secs(120), age_max: Duration::ZERO };

    fn image(id: &str, pinned: bool) -> v1::Image {
        v1::Image { id: id.to_owned(), repo_tags: vec![format!("{id}:v1")], pinned, ..Default::default() }
    }

    #[test]
    fn unused_unpinned_images_are_ordered_least_recently_used_first() {
        let all = || vec![image("a", false), image("b", false), image("c", false), image("d", true)];
        let mut records = Records::default();
        let started_at = Instant::now();
        let mut update = |images, used: &[&str], second| {
            let used = used.iter().map(|name| (*name).to_owned()).collect();
            let unused = records.update(images, &used, started_at + Duration::from_secs(second));
            unused.into_iter().map(|image| image.id).collect::<Vec<_>>()
        };
        assert_eq!(update(all(), &["a", "b:v1"], 0), ["c"]);
        assert_eq!(update(all(), &["a"], 10), ["c", "b"]);
        assert_eq!(update(all(), &[], 20), ["c", "b", "a"]);
        assert_eq!(update(vec![image("a", false)], &[], 30), ["a"]);
        assert_eq!(update(all(), &[], 40), ["b", "c", "a"], "re-pulled images count as never used");
    }

    #[test]
    fn high_threshold_triggers_collection_down_to_low_threshold() {
        let disk = |available| {
            let mut disk = FileSystem::of(Path::new("/")).expect("a file system");
            disk.space.available = available;
            disk.space.capacity = 1_000;
            disk
        };
        assert_eq!(POLICY.excess(disk(160)), None);
        assert_eq!(POLICY.excess(disk(150)), Some(Excess { used_percent: 85, bytes: 50 }));
        assert_eq!(POLICY.excess(disk(0)), Some(Excess { used_percent: 100, bytes: 200 }));
        assert_eq!(POLICY.check(), Ok(()));
        assert!(ImageGcPolicy { low_percent: 85, ..POLICY }.check().is_err());
        assert!(ImageGcPolicy { age_max: Duration::from_secs(60), ..POLICY }.check().is_err());
        assert_eq!((format_size(1_000).as_str(), format_size(30 << 30).as_str()), ("1000 B", "30.0 GiB"));
    }

    #[test]
    fn pending_container_and_volume_images_count_as_used() {
        let spec = json!({"containers": [{"name": "c", "image": "app:1"}],
            "volumes": [{"name": "v", "image": {"reference": "data:1"}}]});
        let pod = Arc::new(serde_json::from_value(json!({"spec": spec})).expect("a pod"));
        let waiting = Snapshot::new(pod, Arc::new(ObservedPod::default()));
        assert_eq!(required_images(&[waiting]), ["app:1".to_owned(), "data:1".to_owned()].into());
    }
}
