//! The behaviour that every backend shares.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::*;
use crate::keyvalue::store::Swap;

/// Checks two replicas that are configured with the same, empty backend.
pub(super) async fn check(first: &KeyValue, second: &KeyValue) {
    let open = |name| [first, second].map(|replica| replica.open(name).expect("open store"));
    values_round_trip(open("values")).await;
    stores_are_separate(&open("a")[0], &open("a.b")[0]).await;
    listing_is_paged(&open("listing")[0]).await;
    counters_are_decimal(&open("counters")[0]).await;
    increments_are_atomic(open("increments")).await;
    swap_detects_a_change(open("swap")).await;
    batches_keep_their_order(&open("batches")[0]).await;
    limits_are_reachable(&open("limits")[0]).await;
}

async fn values_round_trip([writer, reader]: [Store; 2]) {
    for (key, value) in [("plain", &b"value"[..]), ("empty", b""), ("a/b:* \0é'", b"\0\xff"), ("plain", b"new")] {
        writer.set(key, value.to_vec()).await.expect("set");
        assert_eq!(reader.get(key).await, Ok(Some(value.to_vec())), "{key}");
        assert_eq!(reader.exists(key).await, Ok(true), "{key}");
    }

    for _ in 0..2 {
        assert_eq!(writer.delete("plain").await, Ok(()));
    }
    assert_eq!((reader.get("plain").await, reader.exists("plain").await), (Ok(None), Ok(false)));
    assert_eq!(keys(&reader).await, ["a/b:* \0é'", "empty"]);
}

async fn stores_are_separate(store: &Store, other: &Store) {
    other.set("key", b"other".to_vec()).await.expect("set");
    assert_eq!(store.get("key").await, Ok(None));
    assert!(keys(store).await.is_empty());
}

async fn listing_is_paged(store: &Store) {
    let expected: Vec<String> = (0..2500).map(|number| format!("key-{number:04}")).collect();
    for batch in expected.chunks(BATCH_KEYS_MAX) {
        store.set_many(batch.iter().map(|key| (key.clone(), Vec::new())).collect()).await.expect("set batch");
    }
    assert_eq!(keys(store).await, expected);

    // Integer cursors work in the bucket that issued them, and in a new one.
    for reopen in [false, true] {
        let mut bucket = DraftBucket::new(store.clone());
        let (mut listed, mut pages, mut cursor) = (BTreeSet::new(), 0, Some(0));
        while let Some(number) = cursor {
            if reopen {
                bucket = DraftBucket::new(store.clone());
            }
            let page = bucket.page(number).await.expect("list keys");
            listed.extend(page.keys);
            (pages, cursor) = (pages + 1, page.cursor);
        }
        assert!(pages > 1 && listed.iter().eq(&expected), "{} keys on {pages} pages", listed.len());
        assert!(bucket.page(u64::MAX).await.expect("list keys").keys.is_empty());
    }
}

async fn counters_are_decimal(store: &Store) {
    assert_eq!(store.increment("n", 5).await, Ok(5));
    assert_eq!(store.increment("n", -7).await, Ok(-2));
    assert_eq!(store.get("n").await, Ok(Some(b"-2".to_vec())));

    let max = i64::MAX.to_string();
    for (value, error) in [
        ("text", BackendError::NotACounter),
        ("", BackendError::NotACounter),
        ("+1", BackendError::NotACounter),
        ("01", BackendError::NotACounter),
        (&max, BackendError::Overflow),
    ] {
        store.set("n", value.into()).await.expect("set");
        assert_eq!(store.increment("n", 1).await, Err(error.into()), "{value}");
        assert_eq!(store.get("n").await, Ok(Some(value.into())));
    }
}

async fn increments_are_atomic(replicas: [Store; 2]) {
    let sums = join_all((0..40).map(|number| replicas[number % 2].increment("n", 1))).await;
    let sums: BTreeSet<i64> = sums.into_iter().map(|sum| sum.expect("increment")).collect();
    assert!(sums.iter().copied().eq(1..=40), "{sums:?}");
}

async fn swap_detects_a_change([store, other]: [Store; 2]) {
    // A missing key differs from an empty value.
    let snapshot = store.snapshot("key").await.expect("read");
    other.set("key", Vec::new()).await.expect("set");
    let Ok(Swap::Conflict(retry)) = snapshot.swap(b"lost".to_vec()).await else { panic!("expected a conflict") };
    assert_eq!(retry.value, Some(Vec::new()));
    assert!(matches!(retry.swap(b"won".to_vec()).await, Ok(Swap::Done)));
    assert_eq!(other.get("key").await, Ok(Some(b"won".to_vec())));

    let snapshot = store.snapshot("key").await.expect("read");
    other.delete("key").await.expect("delete");
    let Ok(Swap::Conflict(retry)) = snapshot.swap(b"lost".to_vec()).await else { panic!("expected a conflict") };
    assert!(matches!(retry.swap(b"created".to_vec()).await, Ok(Swap::Done)));
}

async fn batches_keep_their_order(store: &Store) {
    let entries = [("a", "old"), ("b", "2"), ("a", "1")].map(|(key, value)| (key.to_owned(), value.into()));
    store.set_many(entries.into()).await.expect("set batch");
    let names = ["b", "missing", "a"].map(String::from);
    assert_eq!(store.get_many(&names).await, Ok(vec![Some(b"2".to_vec()), None, Some(b"1".to_vec())]));
    assert_eq!(store.get_many(&names[1..2]).await, Ok(vec![None]));

    store.delete_many(&names[..2]).await.expect("delete batch");
    assert_eq!(keys(store).await, ["a"]);
    assert_eq!((store.get_many(&[]).await, store.set_many(Vec::new()).await), (Ok(Vec::new()), Ok(())));
}

async fn limits_are_reachable(store: &Store) {
    let (key, value) = ("k".repeat(KEY_BYTES_MAX), vec![7; VALUE_BYTES_MAX]);
    store.set(&key, value.clone()).await.expect("set");

    let fitting = BATCH_BYTES_MAX / VALUE_BYTES_MAX;
    assert!(store.get_many(&vec![key.clone(); fitting]).await == Ok(vec![Some(value); fitting]));
    assert_eq!(store.get_many(&vec![key; fitting + 1]).await.err(), Some(BackendError::BatchTooLarge.into()));
    let missing = store.get_many(&vec!["missing".to_owned(); BATCH_KEYS_MAX]).await;
    assert_eq!(missing, Ok(vec![None; BATCH_KEYS_MAX]));
}
