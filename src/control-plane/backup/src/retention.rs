//! Selects the scheduled snapshots to delete, in a directory and in S3 alike.
//!
//! The newest snapshot with a copy of a volume is retained, because the volume's node may have failed since. Which volumes
//! were copied is known only after a snapshot's header is written, and the rest needs a key that may have been rotated. So an
//! incomplete snapshot has an [`Inventory`] in a file beside it. A restore does not need that file.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};

use serde::{Deserialize, Serialize};

/// Ends the file stem of a snapshot that lacks a volume.
pub(crate) const INCOMPLETE_SUFFIX: &str = "-incomplete";
/// Maximum number of snapshots beyond the retention. Volumes that fail one after another must not fill the disk.
const EXTRA_MAX: usize = 8;

/// The volumes of a snapshot, by the names of their PVs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Inventory {
    pub copied: BTreeSet<String>,
    pub missing: BTreeSet<String>,
}

/// Returns the name of a snapshot's inventory file, or `None` if the snapshot is complete.
pub(crate) fn inventory_name(snapshot: &str) -> Option<String> {
    snapshot.contains(INCOMPLETE_SUFFIX).then(|| format!("{snapshot}.volumes"))
}

/// A snapshot that may expire.
#[derive(Debug)]
pub(crate) struct Candidate {
    name: String,
    /// `None` if the snapshot is complete, or is from a release that wrote no inventory.
    inventory: Option<Inventory>,
}

impl Candidate {
    /// `inventory` is the content of its inventory file. A malformed one is ignored.
    pub fn new(name: String, inventory: Option<&[u8]>) -> Self {
        Self { name, inventory: inventory.and_then(|json| serde_json::from_slice(json).ok()) }
    }

    fn is_complete(&self) -> bool {
        !self.name.contains(INCOMPLETE_SUFFIX)
    }

    fn has_copy(&self, volume: &str) -> bool {
        self.is_complete() || self.inventory.as_ref().is_some_and(|inventory| inventory.copied.contains(volume))
    }
}

/// Returns the files to delete once `newest` exists, in the order of deletion. `older` is sorted from oldest to newest.
pub(crate) fn expired(older: &[Candidate], newest: &Candidate, retention: NonZeroUsize) -> Vec<String> {
    let beyond_retention = older.len().saturating_sub(retention.get() - 1);
    let extra = match &newest.inventory {
        Some(inventory) => last_copies(older, beyond_retention, &inventory.missing),
        None if newest.is_complete() => Vec::new(),
        // Any of the others may have a last copy. The next snapshot has an inventory, and deletes them.
        None => return Vec::new(),
    };

    let expired = older[..beyond_retention].iter().enumerate().filter(|(index, _)| !extra.contains(index));
    // The inventory is first, because nothing would delete it without its snapshot.
    expired.flat_map(|(_, Candidate { name, .. })| inventory_name(name).into_iter().chain([name.clone()])).collect()
}

/// Returns the indexes below `end` of the snapshots that have the last copy of one of `volumes`. If there are too many, it
/// prefers those with the most last copies, and then the newer ones.
fn last_copies(snapshots: &[Candidate], end: usize, volumes: &BTreeSet<String>) -> Vec<usize> {
    let mut counts = BTreeMap::<usize, usize>::new();
    for volume in volumes {
        if let Some(index) = snapshots.iter().rposition(|snapshot| snapshot.has_copy(volume)) {
            *counts.entry(index).or_default() += 1;
        }
    }

    let mut indexes: Vec<usize> = counts.range(..end).map(|(index, _)| *index).collect();
    indexes.sort_by_key(|index| counts[index]);
    for index in indexes.drain(..indexes.len().saturating_sub(EXTRA_MAX)) {
        let snapshot = &snapshots[index].name;
        tracing::warn!(snapshot, "the last copy of a volume expires, because too many volumes fail to be backed up");
    }
    indexes
}

#[cfg(test)]
mod tests {
    use component_base::{Entropy, entropy::SeededEntropy};

    use super::*;

    const ONE: NonZeroUsize = NonZeroUsize::MIN;

    /// Each character is a volume.
    fn snapshot(number: usize, copied: &str, missing: &str) -> Candidate {
        if missing.is_empty() {
            return Candidate::new(number.to_string(), None);
        }
        let [copied, missing] = [copied, missing].map(|volumes| volumes.chars().map(String::from).collect());
        Candidate { name: format!("{number}{INCOMPLETE_SUFFIX}"), inventory: Some(Inventory { copied, missing }) }
    }

    fn add(snapshots: &mut Vec<Candidate>, newest: Candidate, retention: NonZeroUsize) {
        let expired = expired(snapshots, &newest, retention);
        snapshots.retain(|snapshot| !expired.contains(&snapshot.name));
        snapshots.push(newest);
    }

    #[test]
    fn last_complete_snapshot_is_kept_among_those_without_an_inventory() {
        let older = ["1", "2", "3-incomplete", "4-incomplete"].map(|name| Candidate::new(name.to_owned(), None));
        let two = NonZeroUsize::new(2).unwrap();

        assert_eq!(expired(&older, &snapshot(5, "", "a"), two), ["1", "3-incomplete.volumes", "3-incomplete"]);
        assert_eq!(expired(&older, &snapshot(5, "a", ""), two), ["1", "2", "3-incomplete.volumes", "3-incomplete"]);
    }

    #[test]
    fn nothing_expires_if_the_newest_inventory_is_malformed() {
        let newest = Candidate::new("2-incomplete".to_owned(), Some(b"{"));
        assert!(expired(&[snapshot(1, "a", "b")], &newest, ONE).is_empty());
    }

    #[test]
    fn last_copy_expires_once_its_volume_is_deleted() {
        let older = [snapshot(1, "a", "b")];
        assert!(expired(&older, &snapshot(2, "", "ab"), ONE).is_empty());
        assert_eq!(expired(&older, &snapshot(2, "", "b"), ONE), ["1-incomplete.volumes", "1-incomplete"]);
    }

    #[test]
    fn extra_snapshots_are_bounded_and_prefer_the_most_last_copies() {
        let volumes = "abcdefghijklmnop";
        let mut snapshots = vec![snapshot(0, &volumes[1..], "a")];
        // Three volumes fail together, and then one with each snapshot.
        for failed in 4..=volumes.len() {
            add(&mut snapshots, snapshot(failed, &volumes[failed..], &volumes[..failed]), ONE);
        }

        assert_eq!(snapshots.len(), 1 + EXTRA_MAX);
        assert_eq!([&snapshots[0].name, &snapshots[1].name], ["0-incomplete", "9-incomplete"]);
    }

    #[test]
    fn random_failures_retain_exactly_the_newest_snapshots_and_the_last_copies() {
        for seed in 0..200 {
            let entropy = SeededEntropy::new(seed);
            let retention = ONE.saturating_add(seed as usize % 3);
            let mut snapshots = Vec::new();
            let mut history = Vec::new();
            let mut last_copies = BTreeMap::new();

            for number in 0..40 {
                let mut random = [0; 5];
                entropy.fill(&mut random);
                let is_copied = |volume: &char| random[*volume as usize % 5] < 100;
                let (copied, missing): (String, String) = "abcde".chars().partition(is_copied);
                let newest = snapshot(number, &copied, &missing);
                last_copies.extend(copied.chars().map(|volume| (volume, newest.name.clone())));
                history.push(newest.name.clone());
                add(&mut snapshots, newest, retention);

                let expected: BTreeSet<_> =
                    history.iter().rev().take(retention.get()).chain(last_copies.values()).collect();
                assert_eq!(BTreeSet::from_iter(snapshots.iter().map(|it| &it.name)), expected, "seed {seed}");
            }
        }
    }
}
