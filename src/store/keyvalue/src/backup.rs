//! Reads whole buckets from a replica that no longer changes, such as that of a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use guest_data::Replica;
use storage::{KeyRange, StoreError};

use crate::layout;

/// Returns the keys of each bucket of the namespace with this UID.
pub fn buckets(replica: &Replica, uid: &str) -> Result<BTreeMap<String, BTreeSet<String>>, StoreError> {
    let prefix = layout::entries(uid);
    let mut buckets = BTreeMap::<String, BTreeSet<String>>::new();
    for kv in replica.keys(KeyRange::prefix(prefix.clone()), 0)?.kvs {
        let name = String::from_utf8_lossy(&kv.key[prefix.len()..]);
        let (bucket, key) = split(&name).ok_or_else(|| StoreError::Corrupt {
            file: format!("the record {prefix}{name}"),
            message: "its key has no bucket".to_owned(),
        })?;
        buckets.entry(bucket.to_owned()).or_default().insert(key.to_owned());
    }
    Ok(buckets)
}

/// Returns the value of a key.
pub fn get(replica: &Replica, uid: &str, bucket: &str, key: &str) -> Result<Option<Bytes>, StoreError> {
    replica.get(&layout::entry(uid, bucket, key))
}

/// Parses `LENGTH:BUCKET/KEY`.
fn split(name: &str) -> Option<(&str, &str)> {
    let (length, rest) = name.split_once(':')?;
    let (bucket, key) = rest.split_at_checked(length.parse().ok()?)?;
    Some((bucket, key.strip_prefix('/')?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_separators_round_trip() {
        for (bucket, key) in [("default", "a"), ("app/default", "b/c"), ("3:é/", ""), ("", ":/")] {
            let entry = layout::entry("uid", bucket, key);
            let name = str::from_utf8(&entry).unwrap().strip_prefix(&layout::entries("uid")).unwrap();
            assert_eq!(split(name), Some((bucket, key)));
        }
        assert_eq!(["", "9:a/b", "1:é/", "1:ab"].map(split), [None; 4]);
    }
}
