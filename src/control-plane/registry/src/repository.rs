//! The metadata of one repository, and the rules for changing it. Everything here is pure.
//!
//! Invariant: every tag and every index entry refers to a manifest of the repository.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use oci::{Digest, channel::PREVIOUS_TAG_SUFFIX};
use serde::{Deserialize, Serialize};

use crate::{error::Error, names::Reference};

/// Deleting a manifest deletes its tags in the same transaction, which the store limits to 4,096 operations.
const TAGS_MAX: usize = 4000;
/// The number of uploads, and of manifests, that one garbage collection removes, for the same reason.
const REMOVALS_MAX: usize = 2000;

/// What follows `ALGORITHM-HEX` in the tags that attach manifests to an image without the referrers API: the index of the
/// distribution specification's tag schema, and cosign's signatures, attestations and SBOMs.
const ATTACHMENT_SUFFIXES: [&str; 4] = ["", ".sig", ".att", ".sbom"];

/// The digest and size of a file: a config, a layer or a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Blob {
    /// The digest of the content.
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

/// The stored summary of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestRecord {
    pub media_type: String,
    pub size: u64,
    /// The config and layers of an image.
    pub blobs: Vec<Blob>,
    /// The entries of an index.
    pub manifests: Vec<Blob>,
    /// The manifest that this one is attached to, such as the image of a signature. It need not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Digest>,
    /// The manifests, in any repository, that garbage collection keeps as long as this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keeps: Vec<Digest>,
    /// The time of the last push, in Unix seconds.
    pub pushed: i64,
    /// The user of the last push. Only a version of a channel has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publisher: Option<String>,
}

/// A blob that was uploaded, mounted or left by a deleted manifest, and that no manifest has referred to since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadRecord {
    pub size: u64,
    /// The start of the retention period, in Unix seconds.
    pub pushed: i64,
}

/// The age at which garbage is removed, as the newest Unix time that qualifies.
#[derive(Debug, Clone, Copy)]
pub struct Cutoffs {
    pub uploads: i64,
    pub manifests: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Repository {
    pub tags: BTreeMap<String, Digest>,
    pub manifests: BTreeMap<Digest, ManifestRecord>,
    pub uploads: BTreeMap<Digest, UploadRecord>,
}

impl Repository {
    pub fn is_empty(&self) -> bool {
        self.manifests.is_empty() && self.uploads.is_empty()
    }

    /// Iterates over the configs and layers that can be pulled from the repository, with duplicates.
    fn blobs(&self) -> impl Iterator<Item = Blob> {
        let uploads = self.uploads.iter().map(|(digest, upload)| Blob { digest: *digest, size: upload.size });
        uploads.chain(self.manifests.values().flat_map(|manifest| manifest.blobs.iter().copied()))
    }

    /// Iterates over all files that the repository needs, with duplicates.
    pub fn files(&self) -> impl Iterator<Item = Blob> {
        let manifests = self.manifests.iter().map(|(digest, manifest)| Blob { digest: *digest, size: manifest.size });
        manifests.chain(self.blobs())
    }

    pub fn blob(&self, digest: Digest) -> Result<Blob, Error> {
        self.blobs().find(|blob| blob.digest == digest).ok_or(Error::UnknownBlob(digest))
    }

    pub fn manifest(&self, reference: &Reference) -> Result<(Digest, &ManifestRecord), Error> {
        let digest = match reference {
            Reference::Tag(tag) => self.tags.get(tag).ok_or(Error::UnknownManifest)?,
            Reference::Digest(digest) => digest,
        };
        Ok((*digest, self.manifests.get(digest).ok_or(Error::UnknownManifest)?))
    }

    /// Returns the manifests that may have `subject` as theirs, in digest order.
    ///
    /// They include the entries of the index that clients maintain for a registry without the referrers API, because a
    /// record of an earlier release has no subject.
    pub fn referrer_candidates(&self, subject: Digest) -> BTreeMap<Digest, &ManifestRecord> {
        let tag = subject.referrers_tag();
        let listed = self.manifest(&Reference::Tag(tag)).map_or(&[][..], |(_, index)| &index.manifests);
        let is_listed = |digest: &Digest| listed.iter().any(|entry| entry.digest == *digest);

        let candidates = self.manifests.iter().filter(|(digest, it)| it.subject == Some(subject) || is_listed(digest));
        candidates.map(|(digest, record)| (*digest, record)).collect()
    }

    pub fn add_blob(&mut self, blob: Blob, pushed: i64) {
        self.uploads.insert(blob.digest, UploadRecord { size: blob.size, pushed });
    }

    /// Adds a manifest, and points `tag` at it. Returns whether that moved the tag from another manifest.
    pub fn add_manifest(&mut self, digest: Digest, record: ManifestRecord, tag: Option<&str>) -> Result<bool, Error> {
        let sizes: BTreeMap<Digest, u64> = self.blobs().map(|blob| (blob.digest, blob.size)).collect();
        let blobs = record.blobs.iter().map(|blob| (blob, sizes.get(&blob.digest).copied()));
        let entries = record.manifests.iter().map(|entry| (entry, self.manifests.get(&entry.digest).map(|m| m.size)));
        for (&Blob { digest, size: stated }, actual) in blobs.chain(entries) {
            let actual = actual.ok_or(Error::UnknownReference(digest))?;
            if actual != stated {
                return Err(Error::WrongSize { digest, stated, actual });
            }
        }
        if tag.is_some_and(|tag| !self.tags.contains_key(tag)) && self.tags.len() >= TAGS_MAX {
            return Err(Error::Full(format!("the repository has {TAGS_MAX} tags; delete some")));
        }
        // Without `mediaType` in the document, only the header gives the type. It must not change under existing tags.
        if self.manifests.get(&digest).is_some_and(|existing| existing.media_type != record.media_type) {
            return Err(Error::InvalidManifest("it already exists with another media type".to_owned()));
        }

        for blob in &record.blobs {
            self.uploads.remove(&blob.digest);
        }
        if let Some(tag) = tag.filter(|_| record.publisher.is_some()) {
            self.keep_previous_version(tag, &record);
        }
        self.manifests.insert(digest, record);
        let previous = tag.and_then(|tag| self.tags.insert(tag.to_owned(), digest));
        Ok(previous.is_some_and(|previous| previous != digest))
    }

    /// Tags the version that `next` is about to replace, unless both have the same content.
    fn keep_previous_version(&mut self, tag: &str, next: &ManifestRecord) {
        // The first blob is the config.
        let content = |record: &ManifestRecord| record.blobs.get(1).copied();
        let Ok((current, record)) = self.manifest(&Reference::Tag(tag.to_owned())) else { return };
        if content(record) != content(next) && !tag.ends_with(PREVIOUS_TAG_SUFFIX) {
            self.tags.insert(format!("{tag}{PREVIOUS_TAG_SUFFIX}"), current);
        }
    }

    /// Deletes a tag, or a manifest with all its tags and those of its attachments. With `released`, the blobs that only the
    /// manifest used become uploads of that time.
    pub fn delete_manifest(&mut self, reference: &Reference, released: Option<i64>) -> Result<(), Error> {
        let (digest, record) = self.manifest(reference)?;
        let blobs = record.blobs.clone();
        if let Reference::Tag(tag) = reference {
            self.tags.remove(tag);
            return Ok(());
        }

        self.check_unused(digest, |record| &record.manifests)?;
        self.manifests.remove(&digest);
        let fits_transaction = self.tags.len() + blobs.len() <= TAGS_MAX;
        self.tags.retain(|_, tagged| *tagged != digest);
        self.untag_attachments(digest);

        if let Some(released) = released.filter(|_| fits_transaction) {
            let remaining: HashSet<Digest> = self.blobs().map(|blob| blob.digest).collect();
            for blob in blobs.into_iter().filter(|blob| !remaining.contains(&blob.digest)) {
                self.add_blob(blob, released);
            }
        }
        Ok(())
    }

    /// Leaves the attachments of a removed manifest to garbage collection, and returns the number of their tags. A tag whose
    /// subject was never in the repository stays, because cosign can keep signatures in a repository of their own.
    fn untag_attachments(&mut self, subject: Digest) -> usize {
        let prefix = subject.referrers_tag();
        ATTACHMENT_SUFFIXES.iter().filter_map(|suffix| self.tags.remove(&format!("{prefix}{suffix}"))).count()
    }

    pub fn delete_blob(&mut self, digest: Digest) -> Result<(), Error> {
        self.check_unused(digest, |record| &record.blobs)?;
        self.uploads.remove(&digest).map(drop).ok_or(Error::UnknownBlob(digest))
    }

    fn check_unused(&self, digest: Digest, references: impl Fn(&ManifestRecord) -> &[Blob]) -> Result<(), Error> {
        let user =
            self.manifests.iter().find(|(_, record)| references(record).iter().any(|blob| blob.digest == digest));
        user.map_or(Ok(()), |(manifest, _)| Err(Error::InUse { digest, manifest: Box::new(*manifest) }))
    }

    /// Returns the manifests that are reachable from a tag, a manifest pushed after `cutoff`, or `in_use`. A manifest
    /// leads to its entries and to its referrers.
    fn reachable(&self, cutoff: i64, in_use: &HashSet<Digest>) -> HashSet<Digest> {
        let mut referrers: BTreeMap<Digest, Vec<Digest>> = BTreeMap::new();
        let mut pending: Vec<Digest> = self.tags.values().copied().collect();
        for (digest, record) in &self.manifests {
            if let Some(subject) = record.subject {
                referrers.entry(subject).or_default().push(*digest);
            }
            if record.pushed > cutoff || in_use.contains(digest) {
                pending.push(*digest);
            }
        }

        let mut reachable = HashSet::new();
        while let Some(digest) = pending.pop() {
            if let Some(record) = self.manifests.get(&digest).filter(|_| reachable.insert(digest)) {
                pending.extend(record.manifests.iter().map(|entry| entry.digest));
                pending.extend(referrers.remove(&digest).unwrap_or_default());
            }
        }
        reachable
    }

    /// Removes old uploads, and the manifests that are not [reachable](Self::reachable).
    pub fn collect_garbage(&mut self, cutoffs: Cutoffs, in_use: &HashSet<Digest>) {
        let expired = self.uploads.iter().filter(|(_, upload)| upload.pushed <= cutoffs.uploads);
        for digest in expired.map(|(digest, _)| *digest).take(REMOVALS_MAX).collect::<Vec<_>>() {
            self.uploads.remove(&digest);
        }

        // Indexes are removed before their entries, so the invariant holds wherever the limit stops this.
        let reachable = self.reachable(cutoffs.manifests, in_use);
        let mut budget = REMOVALS_MAX;
        loop {
            let entries = self.manifests.values().flat_map(|record| &record.manifests).map(|entry| &entry.digest);
            let referenced: BTreeSet<&Digest> = entries.collect();
            let unused = self.manifests.keys().filter(|it| !reachable.contains(it) && !referenced.contains(it));
            let unused: Vec<Digest> = unused.copied().take(budget).collect();
            if unused.is_empty() {
                return;
            }

            for digest in unused {
                self.manifests.remove(&digest);
                budget = budget.saturating_sub(1 + self.untag_attachments(digest));
                if budget == 0 {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    fn digest(number: usize) -> Digest {
        Digest::of(&number.to_le_bytes())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// Each manifest is (entries among the earlier ones, subject, is tagged, is recent, is in use).
        #[test]
        fn garbage_collection_keeps_exactly_the_reachable_manifests(
            manifests in vec((vec(0..100usize, 0..3), 0..40usize, 0..5u8, 0..5u8, 0..5u8), 1..20),
        ) {
            let mut repository = Repository::default();
            let mut in_use = HashSet::new();
            let mut roots = Vec::new();
            for (number, (entries, subject, tagged, recent, used)) in manifests.into_iter().enumerate() {
                let entries = entries.iter().filter_map(|entry| entry.checked_rem(number));
                let record = ManifestRecord {
                    media_type: String::new(),
                    size: 1,
                    blobs: Vec::new(),
                    manifests: entries.map(|entry| Blob { digest: digest(entry), size: 1 }).collect(),
                    subject: Some(digest(subject)),
                    keeps: Vec::new(),
                    pushed: i64::from(recent == 0),
                    publisher: None,
                };
                let tag = (tagged == 0).then(|| number.to_string());
                repository.add_manifest(digest(number), record, tag.as_deref()).unwrap();
                in_use.extend((used == 0).then(|| digest(number)));
                roots.extend([tagged, recent, used].contains(&0).then(|| digest(number)));
            }

            let mut reachable = BTreeSet::new();
            while let Some(digest) = roots.pop() {
                if reachable.insert(digest) {
                    roots.extend(repository.manifests[&digest].manifests.iter().map(|entry| entry.digest));
                    let referrers = repository.manifests.iter().filter(|(_, record)| record.subject == Some(digest));
                    roots.extend(referrers.map(|(digest, _)| *digest));
                }
            }

            repository.collect_garbage(Cutoffs { uploads: 0, manifests: 0 }, &in_use);
            prop_assert_eq!(repository.manifests.into_keys().collect::<BTreeSet<_>>(), reachable);
        }
    }
}
