//! Quotas, rate limits and a full store.

use futures::{FutureExt, future::join_all};
use guest_data::AdmissionError;

use super::*;
use crate::{layout::Usage, plan::Planner};

/// Returns the quota that [`Guest::fill`] uses per key.
fn entry_size(value: &str) -> u64 {
    layout::entry_size(&layout::entry("uid-a", BUCKET, "0000"), value.as_bytes())
}

#[tokio::test]
async fn byte_quota_is_exact_under_concurrency_and_loses_no_data() {
    let limits = Limits { namespace_bytes: 100 * entry_size("value"), ..Limits::default() };
    let fixture = Fixture::with_limits(limits, 0).await;
    let nodes = [fixture.guest("a"), fixture.guest("a"), fixture.guest("a")];
    let fills = nodes.iter().zip([0, 80, 160]).map(|(node, first)| node.fill(first..first + 80, "value"));
    let results = join_all(fills).await.concat();
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 100);

    for (key, result) in results.iter().enumerate() {
        let key = format!("{key:04}");
        let guest = &nodes[0];
        match result {
            Ok(()) => {
                assert_eq!(guest.set(&key, "longer").await, Err(Reason::ByteQuota));
                assert_eq!(guest.get(&key).await.unwrap(), "value");
            }
            Err(reason) => assert_eq!((*reason, guest.get(&key).await), (Reason::ByteQuota, None)),
        }
    }
    assert_eq!(fixture.guest("b").set("other", "namespace").await, Ok(()));
    assert!(fixture.metrics.render().contains(r#"keyvalue_rejections_total{reason="byte_quota"} 240"#));
}

#[tokio::test]
async fn lowered_quota_rejects_only_growth() {
    let mut fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    guest.fill(0..3, "value").await;

    fixture.restart_with_limits(Limits { namespace_bytes: 1, namespace_keys: 1, ..Limits::default() }).await;
    assert_eq!(guest.set("new", "").await, Err(Reason::KeyQuota));
    assert_eq!(guest.set("0000", "longer").await, Err(Reason::ByteQuota));
    assert_eq!(guest.set("0000", "other").await, Ok(()));
    guest.delete("0001").await;
    assert_eq!(guest.get("0001").await, None);
}

#[tokio::test]
async fn deletes_work_during_a_nospace_alarm_and_usage_stays_exact() {
    let mut fixture = Fixture::with_limits(Limits::default(), 100_000).await;
    let guest = fixture.guest("a");
    guest.fill(0..3, "value").await;

    fixture.write(Op::Put { key: "filler".into(), value: vec![0; 200_000].into(), lease: 0 }).await;
    fixture.store.keyspace().alarm_changes().wait_for(|alarms| !alarms.is_empty()).await.unwrap();
    let (set, ()) = tokio::join!(guest.set("0000", "other"), guest.delete("0001"));
    assert_eq!(set, Err(Reason::StoreFull));
    fixture.restart().await;
    guest.delete("0002").await;

    assert_eq!(guest.get("0000").await.unwrap(), "value");
    let usage = Planner::load(fixture.service.clone()).unwrap().total();
    assert_eq!(usage, Usage { bytes: entry_size("value"), keys: 1 });
}

#[tokio::test]
async fn low_disk_rejects_puts_with_its_cause_and_deletes_apply_once() {
    let mut fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    guest.fill(0..2, "value").await;
    let disks = Disks::new(|_| async { Err(AdmissionError::NoSpace("server 2 is full".to_owned())) }.boxed());
    fixture.service = new_service(&fixture.store, Limits::default(), disks, &Metrics::new());
    fixture.restart().await;

    let set = || Operation::new(BUCKET, "0000", Action::Set("other".into()));
    let batch = || vec![set(), Operation::new(BUCKET, "0001", Action::Delete(()))];
    let session = Session { id: 1, sequence: 1, since: 0 };
    let rejected = outputs(fixture.send(session, batch()).await);
    let [Output::Failed(failure), Output::Empty(())] = &rejected[..] else { panic!("{rejected:?}") };
    assert!(failure.to_string().contains("server 2 is full"), "{failure}");

    let revision = fixture.store.revision();
    fixture.send(Session { id: 2, ..session }, vec![set()]).await;
    assert_eq!(fixture.store.revision(), revision, "a rejected batch was recorded");

    fixture.restart_with_limits(Limits::default()).await;
    guest.set("0001", "again").await.unwrap();
    fixture.send(session, batch()).await;
    assert_eq!(guest.get("0000").await.unwrap(), "value");
    assert_eq!(guest.get("0001").await.unwrap(), "again");
}

#[tokio::test]
async fn write_rate_throttles_new_batches_but_not_retries_or_other_namespaces() {
    let fixture = Fixture::with_limits(Limits { write_rate: 1000, ..Limits::default() }, 0).await;
    let session = Session { id: 1, sequence: 1, since: 0 };
    let large = || vec![Operation::new(BUCKET, "k", Action::Set(vec![0; 30_000].into()))];
    assert_eq!(outputs(fixture.send(session, large()).await), [Output::Empty(())]);

    assert!(matches!(fixture.send(Session { sequence: 2, ..session }, increment()).await, Reply::Throttled(_)));
    assert_eq!(outputs(fixture.send(session, large()).await), [Output::Empty(())]);
    assert_eq!(fixture.guest("b").set("k", "value").await, Ok(()));
    assert_eq!(fixture.guest("a").get("n").await, None);
}

#[tokio::test]
async fn read_rate_throttles_reads() {
    let fixture = Fixture::with_limits(Limits { read_rate: 1000, ..Limits::default() }, 0).await;
    let guest = fixture.guest("a");
    guest.set("k", vec![0; 100_000]).await.unwrap();
    guest.get("k").await;

    let get = vec![Operation::new(BUCKET, "k", Action::Get(()))];
    assert!(matches!(fixture.send(Session::default(), get).await, Reply::Throttled(_)));
}
