//! Reads the content of an assets layer. The layer is not memory-mapped: a disk error would raise `SIGBUS` in the
//! runtime, and a page fault would block the guests' threads.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, IoSliceMut},
    ops::Range,
    os::{
        fd::{AsRawFd, RawFd},
        unix::fs::FileExt,
    },
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, stream};
use parking_lot::RwLock;
use rustix::io::{ReadWriteFlags, preadv2};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::spawn_blocking,
};

/// Maximum size of one read, and of a cached file.
const CHUNK_BYTES: u64 = 128 << 10;
const CACHE_BYTES_MAX: usize = 16 << 20;
/// An estimate of a cache entry's size without its content.
const ENTRY_BYTES: usize = 128;

/// The small files of all layers of a node. It is emptied when it is full, so that a hit needs no bookkeeping.
#[derive(Default)]
pub(super) struct FileCache {
    /// By the layer's descriptor and the file's start and end.
    files: BTreeMap<(RawFd, u64, u64), Bytes>,
    bytes: usize,
}

impl FileCache {
    fn insert(&mut self, key: (RawFd, u64, u64), content: Bytes) {
        let bytes = content.len() + ENTRY_BYTES;
        if self.bytes + bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }
        if self.files.insert(key, content).is_none() {
            self.bytes += bytes;
        }
    }
}

pub(super) struct Layer {
    file: File,
    cache: Arc<RwLock<FileCache>>,
}

impl Layer {
    pub fn new(file: File, cache: Arc<RwLock<FileCache>>) -> Arc<Self> {
        Arc::new(Self { file, cache })
    }

    pub fn cached(&self, range: &Range<u64>) -> Option<Bytes> {
        self.cache.read().files.get(&(self.file.as_raw_fd(), range.start, range.end)).cloned()
    }

    /// Reads `range` without blocking the caller's thread, and caches it if it is a whole small file.
    ///
    /// The consumer must drop each chunk before it gets the next one, so a slow client holds the memory of only one.
    pub fn stream(self: Arc<Self>, range: Range<u64>, is_whole_file: bool) -> impl Stream<Item = io::Result<Bytes>> {
        let is_cacheable = is_whole_file && range.end - range.start <= CHUNK_BYTES;
        let window = Arc::new(Semaphore::new(1));
        stream::try_unfold(range, move |rest| self.clone().next_chunk(rest, window.clone(), is_cacheable))
    }

    /// Returns the first chunk of `range`, and the rest of the range.
    async fn next_chunk(
        self: Arc<Self>,
        range: Range<u64>,
        window: Arc<Semaphore>,
        is_cacheable: bool,
    ) -> io::Result<Option<(Bytes, Range<u64>)>> {
        if range.is_empty() {
            return Ok(None);
        }

        let permit = window.acquire_owned().await.map_err(io::Error::other)?;
        let start = range.start;
        let end = range.end.min(start + CHUNK_BYTES);
        let mut content = vec![0; (end - start) as usize];
        if !self.read_from_page_cache(&mut content, start) {
            let layer = self.clone();
            content = spawn_blocking(move || layer.file.read_exact_at(&mut content, start).map(|()| content)).await??;
        }

        let chunk = if is_cacheable {
            let content = Bytes::from(content);
            self.cache.write().insert((self.file.as_raw_fd(), start, end), content.clone());
            content
        } else {
            Bytes::from_owner(Chunk { content, _permit: permit })
        };
        Ok(Some((chunk, end..range.end)))
    }

    /// Fills `buffer` without waiting for the disk, which saves two thread switches. Returns `false` if a page is not
    /// cached, or if the filesystem lacks `RWF_NOWAIT`.
    fn read_from_page_cache(&self, buffer: &mut [u8], offset: u64) -> bool {
        let length = buffer.len();
        preadv2(&self.file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(length)
    }
}

impl Drop for Layer {
    /// Evicts the layer's files before another layer can get its descriptor.
    fn drop(&mut self) {
        let mut cache = self.cache.write();
        cache.files.retain(|(descriptor, ..), _| *descriptor != self.file.as_raw_fd());
        cache.bytes = cache.files.values().map(|content| content.len() + ENTRY_BYTES).sum();
    }
}

struct Chunk {
    content: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, time::Duration};

    use futures::TryStreamExt;

    use super::*;

    const LENGTH: u64 = 3 * CHUNK_BYTES;

    fn content(range: Range<u64>) -> Vec<u8> {
        range.map(|offset| (offset % 251) as u8).collect()
    }

    fn layer() -> Arc<Layer> {
        let file = tempfile::tempfile().expect("a temporary file");
        file.write_all_at(&content(0..LENGTH), 0).expect("a write");
        Layer::new(file, Arc::default())
    }

    async fn read(layer: &Arc<Layer>, range: Range<u64>) -> io::Result<Vec<u8>> {
        layer.clone().stream(range, true).map_ok(|chunk| chunk.to_vec()).try_concat().await
    }

    #[tokio::test]
    async fn small_file_is_cached_until_its_layer_is_dropped() {
        let layer = layer();
        for (range, is_cached) in [(7..CHUNK_BYTES + 7, true), (7..LENGTH - 1, false)] {
            assert!(read(&layer, range.clone()).await.expect("a read") == content(range.clone()));
            assert!(layer.cached(&range) == is_cached.then(|| Bytes::from(content(range.clone()))));
        }

        let cache = layer.cache.clone();
        drop(layer);
        assert!(cache.read().files.is_empty());
    }

    #[tokio::test]
    async fn content_outside_the_page_cache_is_read() {
        let layer = layer();
        layer.file.sync_all().expect("a sync");
        rustix::fs::fadvise(&layer.file, CHUNK_BYTES / 2, None, rustix::fs::Advice::DontNeed).expect("an eviction");

        assert!(read(&layer, 0..LENGTH).await.expect("a read") == content(0..LENGTH));
    }

    #[tokio::test]
    async fn truncated_layer_is_a_read_error() {
        let layer = layer();
        layer.file.set_len(CHUNK_BYTES).expect("a truncation");
        for range in [CHUNK_BYTES - 1..CHUNK_BYTES + 1, 0..LENGTH] {
            assert!(read(&layer, range.clone()).await.is_err());
            assert_eq!(layer.cached(&range), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn next_chunk_is_read_once_the_previous_one_is_dropped() {
        let mut chunks = pin!(layer().stream(0..LENGTH, true));
        let first = chunks.try_next().await.expect("a read");
        assert!(tokio::time::timeout(Duration::from_secs(1), chunks.try_next()).await.is_err());

        drop(first);
        assert!(chunks.try_next().await.expect("a read").is_some());
    }

    #[test]
    fn cache_is_bounded() {
        let mut cache = FileCache::default();
        let file = Bytes::from(content(0..CHUNK_BYTES));
        for start in 0..1000 {
            cache.insert((0, start, start + CHUNK_BYTES), file.clone());
            assert!((1..=CACHE_BYTES_MAX / file.len()).contains(&cache.files.len()));
        }
    }
}
