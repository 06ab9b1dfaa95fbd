//! Selects the scheduled snapshots to delete, in a directory and in S3 alike.

use std::num::NonZeroUsize;

/// Ends the file stem of a snapshot that lacks a volume.
pub(crate) const INCOMPLETE_SUFFIX: &str = "-incomplete";

/// Returns which of `older`, sorted from oldest to newest, expire once `newest` exists.
///
/// The newest complete snapshot never expires. It has the last copy of the volumes of a node that has failed.
pub(crate) fn expired<'a>(older: &'a [String], newest: &str, retention: NonZeroUsize) -> Vec<&'a String> {
    let is_complete = |name: &str| !name.contains(INCOMPLETE_SUFFIX);
    let spared = older.iter().rfind(|name| is_complete(name)).filter(|_| !is_complete(newest));
    older.iter().rev().skip(retention.get() - 1).filter(|name| Some(*name) != spared).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_complete_snapshot_is_kept_until_there_is_another() {
        let older = ["1", "2", "3-incomplete", "4-incomplete"].map(str::to_owned);
        let two = NonZeroUsize::new(2).unwrap();

        assert_eq!(expired(&older, "5-incomplete", two), ["3-incomplete", "1"]);
        assert_eq!(expired(&older, "5", two), ["3-incomplete", "2", "1"]);
    }
}
