//! Copies one replicated database over another, with one part in memory at a time.

use bytes::Bytes;
use sqlite_proto::{PAGE_BYTES, PART_PAGES_MAX, Page, page_count};

use crate::{
    Error, Snapshot, WriteLock,
    file::{SCHEMA_COOKIE, fresh_schema_cookie},
};

impl WriteLock {
    /// Replaces the database with `source`, in one commit of the pages that differ.
    pub async fn replace(&mut self, source: &Snapshot) -> Result<(), Error> {
        let base = self.snapshot().clone();
        let mut commit = self.begin_commit(source.size());
        for first in (0..page_count(source.size())).step_by(PART_PAGES_MAX as usize) {
            let is_new = first >= page_count(base.size());
            let old = if is_new { Vec::new() } else { base.read(first, PART_PAGES_MAX).await? };
            let mut old = old.into_iter();

            for mut page in source.read(first, PART_PAGES_MAX).await? {
                // Open connections must reload the schema, also after later changes to it.
                if page.number == 0 && base.version.id != 0 {
                    let mut header = page.data.to_vec();
                    header[SCHEMA_COOKIE..][..4].copy_from_slice(&fresh_schema_cookie(base.version.id).to_be_bytes());
                    page.data = header.into();
                }
                if old.next().as_ref() != Some(&page) {
                    commit.write(page).await?;
                }
            }
        }
        commit.finish().await
    }

    /// Copies `source`, and continues with a later version whenever its writers make the servers discard one.
    ///
    /// Returns whether that never happened. Otherwise the result mixes versions, and only serves to make a following
    /// [`Self::replace`] small.
    pub async fn prefill(&mut self, mut source: Snapshot) -> Result<bool, Error> {
        let end = page_count(source.size());
        let mut commit = self.begin_commit(source.size());
        let mut is_consistent = true;
        for first in (0..end).step_by(PART_PAGES_MAX as usize) {
            let mut pages = loop {
                // A later version can be shorter.
                if first >= page_count(source.size()) {
                    break Vec::new().into_iter();
                }
                match source.read(first, PART_PAGES_MAX).await {
                    Err(Error::SnapshotTooOld) => is_consistent = false,
                    pages => break pages?.into_iter(),
                }
                let database = source.database.clone();
                source = database.snapshot().await?;
            };

            for number in first..end.min(first + PART_PAGES_MAX) {
                let zeros = Page { number, data: Bytes::from_static(&[0; PAGE_BYTES]) };
                commit.write(pages.next().unwrap_or(zeros)).await?;
            }
        }

        commit.finish().await?;
        Ok(is_consistent)
    }
}
