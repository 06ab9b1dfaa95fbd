//! Decides which pages a transaction fetches from the servers when it misses the cache.

use std::ops::Range;

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use sqlite_proto::{PART_PAGES_MAX, Page, page_count};
use tokio_util::task::AbortOnDropHandle;

use crate::{Access, Error, Snapshot};

/// A file of up to this many pages is likely to fit into the cache.
const SMALL_FILE_PAGES: u32 = 4096;
/// A transaction that has missed the cache more often than a point read does fetches a small file in blocks.
const POINT_READ_MISSES: u32 = 4;
/// The servers' allocator returns buffers of twice this size to the kernel, so larger reads would fault in each of theirs.
const BLOCK_PAGES: u32 = 64;
/// The concurrent reads of a scan. Together they are as large as the largest single read.
const BLOCKS_IN_FLIGHT: usize = (PART_PAGES_MAX / BLOCK_PAGES) as usize;

type Blocks = BoxStream<'static, Result<Vec<Page>, Error>>;

impl Snapshot {
    /// Reads the pages from `first` to the end of the file, in order. Later blocks are fetched while the caller processes one.
    pub fn scan(&self, first: u32) -> Blocks {
        let snapshot = self.clone();
        let read_block = move |first| {
            let snapshot = snapshot.clone();
            let task = tokio::spawn(async move { snapshot.read(first, BLOCK_PAGES).await });
            AbortOnDropHandle::new(task).map(|joined| joined.map_err(|error| Error::Unavailable(error.to_string()))?)
        };

        let block_starts = (first..page_count(self.size())).step_by(BLOCK_PAGES as usize);
        stream::iter(block_starts).map(read_block).buffered(BLOCKS_IN_FLIGHT).boxed()
    }
}

/// The reads of one transaction.
#[derive(Default)]
pub(crate) struct Readahead {
    /// The pages of the latest read. They also serve a snapshot that the shared cache has left behind.
    pages: Vec<Page>,
    misses: u32,
    scan: Option<Scan>,
}

/// A long sequential read. It continues after a miss elsewhere, as for an interior page of the table.
struct Scan {
    /// The first page of the next block.
    next: u32,
    blocks: Blocks,
}

impl Readahead {
    /// Returns a page of the latest read.
    pub fn get(&self, number: u32) -> Option<Bytes> {
        let index = number.checked_sub(self.pages.first()?.number)?;
        self.pages.get(index as usize).map(|page| page.data.clone())
    }

    /// Reads the page `number`, along with those that are likely to follow.
    pub async fn fetch(&mut self, access: &Access, number: u32) -> Result<Option<Bytes>, Error> {
        let snapshot = access.snapshot();
        if let Some(data) = self.continue_scan(snapshot, number).await? {
            return Ok(Some(data));
        }

        self.misses += 1;
        let window = self.window(snapshot, number);
        self.pages = snapshot.read(window.start, window.end - window.start).await?;
        snapshot.cache(&self.pages);

        // The snapshot of a write transaction advances when a group commits, and reads in flight would not.
        if window.len() == PART_PAGES_MAX as usize && matches!(access, Access::Read(_)) {
            self.scan = Some(Scan { next: window.end, blocks: snapshot.scan(window.end) });
        }
        Ok(self.get(number))
    }

    /// Returns `None` unless the page is among those that the scan is about to deliver.
    async fn continue_scan(&mut self, snapshot: &Snapshot, number: u32) -> Result<Option<Bytes>, Error> {
        let is_ahead = |scan: &mut Scan| (scan.next..scan.next + PART_PAGES_MAX).contains(&number);
        // A failed scan is dropped.
        while let Some(mut scan) = self.scan.take_if(is_ahead)
            && let Some(block) = scan.blocks.next().await
        {
            self.pages = block?;
            snapshot.cache(&self.pages);
            scan.next += BLOCK_PAGES;
            self.scan = Some(scan);
        }
        Ok(self.get(number))
    }

    fn window(&self, snapshot: &Snapshot, number: u32) -> Range<u32> {
        if self.misses > POINT_READ_MISSES && page_count(snapshot.size()) <= SMALL_FILE_PAGES {
            let first = number - number % BLOCK_PAGES;
            return first..first + BLOCK_PAGES;
        }

        // A scan's pages mostly ascend, but skip those of other tables and indexes. The window doubles while it continues.
        let length = u32::try_from(self.pages.len()).unwrap_or(PART_PAGES_MAX);
        let end = self.pages.first().map_or(0, |page| page.number) + length;
        let is_sequential = (end..=end + length).contains(&number);
        number..number + if is_sequential { (2 * length).clamp(1, PART_PAGES_MAX) } else { 1 }
    }
}
