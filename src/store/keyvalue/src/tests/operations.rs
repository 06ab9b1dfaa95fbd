//! The semantics of the operations.

use std::collections::BTreeMap;

use futures::future::join_all;
use keyvalue_proto::{BATCH_OPERATIONS_MAX, Failure, KEY_BYTES_MAX, List, Swap, VALUE_BYTES_MAX};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::layout::Usage;

const VALUES: &[&str] = &["", "0", "1", "-1", "+1", "01", "text", "9223372036854775807"];

fn random_write(random: &mut StdRng) -> Operation {
    let mut random_value = || Bytes::from_static(VALUES.choose(random).unwrap().as_bytes());
    let value = random_value();
    let expected = random_value();
    let action = match random.random_range(0..4) {
        0 => Action::Set(value),
        1 => Action::Delete(()),
        2 => Action::Increment(random.random_range(-1..=1)),
        _ => Action::Swap(Swap { expected: random.random_bool(0.7).then_some(expected), value, revision: None }),
    };
    Operation::new(["x", "y"].choose(random).unwrap(), ["a", "b", "\0/é"].choose(random).unwrap(), action)
}

/// Applies a write to a map that may hold `keys_max` keys.
fn apply_to_model(model: &mut BTreeMap<Bytes, Bytes>, operation: &Operation, keys_max: u64) -> Output {
    let key = layout::entry("uid-a", &operation.bucket, &operation.key);
    let failed = |reason: Reason, limit| Output::Failed(Failure { reason: reason.into(), limit, ..Failure::default() });
    let (value, output) = match operation.action.clone().unwrap() {
        Action::Set(value) => (value, Output::Empty(())),
        Action::Swap(swap) if swap.expected.as_ref() == model.get(&key) => (swap.value, Output::Boolean(true)),
        Action::Swap(_) => return Output::Boolean(false),
        Action::Increment(delta) => match model.get(&key).map_or("0", |value| str::from_utf8(value).unwrap()) {
            "" | "+1" | "01" | "text" => return failed(Reason::NotACounter, 0),
            number => match number.parse::<i64>().unwrap().checked_add(delta) {
                Some(sum) => (sum.to_string().into(), Output::Number(sum)),
                None => return failed(Reason::Overflow, 0),
            },
        },
        _ => {
            model.remove(&key);
            return Output::Empty(());
        }
    };

    if !model.contains_key(&key) && model.len() as u64 == keys_max {
        return failed(Reason::KeyQuota, keys_max);
    }
    model.insert(key, value);
    output
}

#[tokio::test]
async fn random_batches_match_a_sequential_model() {
    let run = |seed| async move {
        let mut fixture = Fixture::with_limits(Limits { namespace_keys: 4, ..Limits::default() }, 0).await;
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = BTreeMap::new();
        for sequence in 1..=30 {
            let mut batch = || (0..random.random_range(1..8)).map(|_| random_write(&mut random)).collect::<Vec<_>>();
            let batches = [batch(), batch(), batch()];
            let sends = batches
                .iter()
                .zip(0..)
                .map(|(batch, id)| fixture.send(Session { id, sequence, since: 0 }, batch.clone()));
            for (batch, reply) in batches.iter().zip(join_all(sends).await) {
                let expected: Vec<_> = batch.iter().map(|operation| apply_to_model(&mut model, operation, 4)).collect();
                assert_eq!(outputs(reply), expected, "seed {seed}: {batch:?}");
            }

            let entries = fixture.stored(&layout::entries("uid-a")).await;
            assert_eq!(entries.into_iter().map(|kv| (kv.key, kv.value)).collect::<BTreeMap<_, _>>(), model);
            let usage = fixture.service.replica.get(&layout::usage("uid-a")).unwrap().unwrap_or_default();
            let bytes = model.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
            assert_eq!(Usage::decode(usage).unwrap(), Usage { bytes, keys: model.len() as u64 }, "seed {seed}");
            if random.random_bool(0.2) {
                fixture.restart().await;
            }
        }
    };
    join_all((0..6).map(run)).await;
}

#[tokio::test]
async fn concurrent_increments_of_a_hot_key_share_transactions() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let before = fixture.store.revision();
    let sums = join_all((0..1280).map(|_| guest.run("n", Action::Increment(1)))).await;
    assert!(sums.iter().all(Result::is_ok));
    assert_eq!(guest.get("n").await.unwrap(), "1280");
    assert!(fixture.store.revision() - before <= 40, "{} transactions", fixture.store.revision() - before);
}

#[tokio::test]
async fn listing_pages_through_exactly_one_bucket() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    guest.fill(0..1500, "").await;
    guest.0.execute(Operation::new("defaults", "other", Action::Set("".into()))).await.unwrap();

    let Ok(Output::Keys(first)) = guest.run("", Action::List(List { after: None })).await else { panic!() };
    let after = first.keys.last().cloned();
    let Ok(Output::Keys(second)) = guest.run("", Action::List(List { after })).await else { panic!() };
    assert_eq!((first.keys.len(), first.more, second.more), (1000, true, false));
    assert_eq!([first.keys, second.keys].concat(), (0..1500).map(|key| format!("{key:04}")).collect::<Vec<_>>());
}

#[tokio::test]
async fn buckets_are_listed_by_prefix() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let mut random = StdRng::seed_from_u64(1);
    let mut name =
        || String::from_iter((0..random.random_range(1..12)).map(|_| ['a', 'b', '/'][random.random_range(0..3)]));
    let buckets = std::collections::BTreeSet::from_iter((0..100).map(|_| name()));
    for bucket in &buckets {
        for key in ["first", "second"] {
            guest.0.execute(Operation::new(bucket, key, Action::Set("".into()))).await.unwrap();
        }
    }

    for prefix in ["a", "b/", "ab/", "/", "c"] {
        let list = Operation::new(prefix, "", Action::ListBuckets(List::default()));
        let Ok(Output::Keys(mut page)) = guest.0.execute(list).await else { panic!() };
        page.keys.sort();
        assert_eq!(page.keys, Vec::from_iter(buckets.iter().filter(|it| it.starts_with(prefix)).cloned()), "{prefix}");
    }
}

#[tokio::test]
async fn empty_value_differs_from_a_missing_key() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    guest.set("empty", "").await.unwrap();
    assert_eq!((guest.get("empty").await, guest.get("missing").await), (Some(Bytes::new()), None));
    assert_eq!(guest.run("empty", Action::Exists(())).await, Ok(Output::Boolean(true)));
    assert_eq!(guest.run("missing", Action::Exists(())).await, Ok(Output::Boolean(false)));

    let swap = |expected| Action::Swap(Swap { expected, value: "new".into(), revision: None });
    assert_eq!(guest.run("empty", swap(None)).await, Ok(Output::Boolean(false)));
    assert_eq!(guest.run("empty", swap(Some(Bytes::new()))).await, Ok(Output::Boolean(true)));
}

#[tokio::test]
async fn concurrent_values_of_the_maximum_size_are_split_into_batches() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let entry =
        |byte: u8| (char::from(byte).to_string().repeat(KEY_BYTES_MAX), Bytes::from(vec![byte; VALUE_BYTES_MAX]));
    let entries: Vec<_> = (b'a'..=b'e').map(entry).collect();
    let results = join_all(entries.iter().map(|(key, value)| guest.set(key, value.clone()))).await;
    assert_eq!(results, [Ok(()); 5]);

    let values = join_all(entries.iter().map(|(key, _)| guest.get(key))).await;
    assert!(values.into_iter().eq(entries.iter().map(|(_, value)| Some(value.clone()))));
    let swap = Swap { expected: Some(entries[0].1.clone()), value: entries[1].1.clone(), revision: None };
    assert_eq!(guest.run(&entries[0].0, Action::Swap(swap)).await, Ok(Output::Boolean(true)));
}

#[tokio::test]
async fn malformed_batches_are_rejected() {
    let fixture = Fixture::start().await;
    let large = Operation::new(BUCKET, "k", Action::Set(vec![0; VALUE_BYTES_MAX].into()));
    for (operations, expected) in [
        (vec![], "1 to 128 operations"),
        (vec![increment().remove(0); BATCH_OPERATIONS_MAX + 1], "1 to 128 operations"),
        (vec![increment().remove(0), Operation::new(BUCKET, "k", Action::Get(()))], "mix reads and writes"),
        (vec![Operation::default()], "unknown operation"),
        (vec![Operation::new(BUCKET, &"k".repeat(KEY_BYTES_MAX + 1), Action::Delete(()))], "the key has 1025 bytes"),
        (vec![large.clone(), large], "the batch has"),
    ] {
        let reply = fixture.send(Session { id: 1, sequence: 1, since: 0 }, operations).await;
        assert!(matches!(&reply, Reply::Invalid(message) if message.contains(expected)), "{expected}: {reply:?}");
    }
    assert_eq!(fixture.stored(PREFIX).await, []);
}

#[tokio::test]
async fn lone_point_read_needs_no_other_thread() {
    let fixture = Fixture::start().await;
    fixture.guest("a").set("key", "value").await.unwrap();
    let request = Request {
        namespace: "a".to_owned(),
        namespace_uid: "uid-a".to_owned(),
        operations: vec![Operation::new(BUCKET, "key", Action::Get(()))],
        ..Request::default()
    };

    let reply = tokio::task::unconstrained(fixture.service.execute(request)).now_or_never();

    assert_eq!(outputs(reply.expect("the read completes in one poll")), [Output::Value("value".into())]);
}
