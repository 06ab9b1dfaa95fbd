//! Selects the scheduled snapshots to delete, in a directory and in S3 alike.
//!
//! The newest snapshot with a copy of a volume is retained, because the volume's node may have failed since. So is the newest
//! with a consistent copy, because later ones may not restore. How the volumes were copied is known only after a snapshot's
//! header is written, and the rest needs a key that may have been rotated. So an incomplete snapshot has an [`Inventory`] in a
//! file beside it. A restore does not need that file.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};

use serde::{Deserialize, Serialize};
use volume_archive::Outcome;

/// Ends the file stem of a snapshot that lacks a consistent copy of a volume.
pub(crate) const INCOMPLETE_SUFFIX: &str = "-incomplete";
/// Maximum number of snapshots beyond the retention. Volumes that fail one after another must not fill the disk.
const EXTRA_MAX: usize = 8;

/// The volumes of a snapshot, by the names of their PVs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Inventory {
    /// The volumes with any copy.
    pub copied: BTreeSet<String>,
    /// The copied volumes whose files changed meanwhile, so that the copy may be inconsistent.
    #[serde(default)]
    pub changed: BTreeSet<String>,
    /// The volumes without a copy.
    pub missing: BTreeSet<String>,
}

impl Inventory {
    /// Returns `None` if the content of an inventory file is malformed.
    pub(crate) fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    pub(crate) fn insert(&mut self, volume: &str, outcome: &Outcome) {
        if matches!(outcome, Outcome::Failed(_)) {
            self.missing.insert(volume.to_owned());
        } else {
            self.copied.insert(volume.to_owned());
        }
        if *outcome == Outcome::Changed {
            self.changed.insert(volume.to_owned());
        }
    }

    /// Returns whether every volume has a consistent copy.
    pub(crate) fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.changed.is_empty()
    }

    pub(crate) fn has_consistent_copy(&self, volume: &str) -> bool {
        self.copied.contains(volume) && !self.changed.contains(volume)
    }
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
        Self { name, inventory: inventory.and_then(Inventory::parse) }
    }

    fn is_complete(&self) -> bool {
        !self.name.contains(INCOMPLETE_SUFFIX)
    }

    fn has_copy(&self, volume: &str) -> bool {
        self.is_complete() || self.inventory.as_ref().is_some_and(|inventory| inventory.copied.contains(volume))
    }

    fn has_consistent_copy(&self, volume: &str) -> bool {
        self.is_complete() || self.inventory.as_ref().is_some_and(|inventory| inventory.has_consistent_copy(volume))
    }
}

/// Returns the files to delete once `newest` exists, in the order of deletion. `older` is sorted from oldest to newest.
pub(crate) fn expired(older: &[Candidate], newest: &Candidate, retention: NonZeroUsize) -> Vec<String> {
    let beyond_retention = older.len().saturating_sub(retention.get() - 1);
    let extra = match &newest.inventory {
        Some(inventory) => last_copies(older, beyond_retention, inventory),
        None if newest.is_complete() => Vec::new(),
        // Any of the others may have a last copy. The next snapshot has an inventory, and deletes them.
        None => return Vec::new(),
    };

    let expired = older[..beyond_retention].iter().enumerate().filter(|(index, _)| !extra.contains(index));
    // The inventory is first, because nothing would delete it without its snapshot.
    expired.flat_map(|(_, Candidate { name, .. })| inventory_name(name).into_iter().chain([name.clone()])).collect()
}

/// Returns the indexes below `end` of the snapshots with the last copy, or the last consistent copy, of a volume for which `newest`
/// has none. If there are too many, it prefers those with the most consistent last copies, then the most others, then the newer.
fn last_copies(snapshots: &[Candidate], end: usize, newest: &Inventory) -> Vec<usize> {
    let mut counts = BTreeMap::<usize, (usize, usize)>::new();
    for volume in newest.missing.union(&newest.changed) {
        if let Some(index) = snapshots.iter().rposition(|snapshot| snapshot.has_consistent_copy(volume)) {
            counts.entry(index).or_default().0 += 1;
        }
    }
    for volume in &newest.missing {
        if let Some(index) = snapshots.iter().rposition(|snapshot| snapshot.has_copy(volume))
            && !snapshots[index].has_consistent_copy(volume)
        {
            counts.entry(index).or_default().1 += 1;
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

    /// Each character is a volume. One in upper case has changed while it was copied.
    fn snapshot(number: usize, copied: &str, missing: &str) -> Candidate {
        let mut inventory = Inventory::default();
        for volume in copied.chars() {
            let outcome = if volume.is_uppercase() { Outcome::Changed } else { Outcome::Consistent };
            inventory.insert(&volume.to_lowercase().to_string(), &outcome);
        }
        for volume in missing.chars() {
            inventory.insert(&volume.to_string(), &Outcome::Failed(String::new()));
        }

        if inventory.is_complete() {
            return Candidate::new(number.to_string(), None);
        }
        Candidate { name: format!("{number}{INCOMPLETE_SUFFIX}"), inventory: Some(inventory) }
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
    fn volume_that_always_changes_keeps_one_consistent_copy() {
        let mut snapshots = vec![snapshot(0, "a", "")];
        for number in 1..=20 {
            add(&mut snapshots, snapshot(number, "A", ""), ONE);
        }
        assert_eq!(Vec::from_iter(snapshots.iter().map(|it| &it.name)), ["0", "20-incomplete"]);

        add(&mut snapshots, snapshot(21, "a", ""), ONE);
        assert_eq!(snapshots.len(), 1);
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
                let mut random = [0; 4];
                entropy.fill(&mut random);
                let mut copied = String::new();
                let mut missing = String::new();
                for (volume, random) in "abcd".chars().zip(random) {
                    match random {
                        ..80 => copied.push(volume),
                        80..160 => copied.push(volume.to_ascii_uppercase()),
                        160.. => missing.push(volume),
                    }
                }

                let newest = snapshot(number, &copied, &missing);
                for volume in copied.chars() {
                    // A consistent copy supersedes one that is not, but not the reverse.
                    last_copies.remove(&volume.to_ascii_uppercase());
                    last_copies.insert(volume, newest.name.clone());
                }
                history.push(newest.name.clone());
                add(&mut snapshots, newest, retention);

                let expected: BTreeSet<_> =
                    history.iter().rev().take(retention.get()).chain(last_copies.values()).collect();
                assert_eq!(BTreeSet::from_iter(snapshots.iter().map(|it| &it.name)), expected, "seed {seed}");
            }
        }
    }
}
