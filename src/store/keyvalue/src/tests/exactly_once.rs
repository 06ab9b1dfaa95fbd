//! Retries and session records.

use futures::future::join_all;
use keyvalue_proto::Swap;

use faulty_store::FaultyStore;

use super::*;
use crate::plan::SESSIONS_MAX;

/// Runs `count` increments in a row, and returns the sums.
async fn count_up(guest: Guest, count: usize) -> Vec<i64> {
    let mut sums = Vec::new();
    for _ in 0..count {
        let Ok(Output::Number(sum)) = guest.run("n", Action::Increment(1)).await else { panic!("increment failed") };
        sums.push(sum);
    }
    sums
}

/// Asserts that the tasks together saw each sum from 1 to `total` once.
async fn assert_each_sum_once(tasks: Vec<JoinHandle<Vec<i64>>>, total: i64) {
    let mut sums: Vec<_> = join_all(tasks).await.into_iter().flat_map(Result::unwrap).collect();
    sums.sort_unstable();
    assert_eq!(sums, (1..=total).collect::<Vec<_>>());
}

#[tokio::test]
async fn increments_apply_once_despite_unknown_outcomes() {
    let run = |seed| async move {
        let mut fixture = Fixture::start().await;
        fixture.restart_with_store(Arc::new(FaultyStore::new(fixture.store.clone(), seed))).await;
        let nodes = [fixture.guest("a"), fixture.guest("a"), fixture.guest("a")];
        let tasks = nodes.iter().cycle().take(12).map(|node| tokio::spawn(count_up(node.clone(), 15)));
        assert_each_sum_once(tasks.collect(), 180).await;
        assert_eq!(nodes[0].get("n").await.unwrap(), "180", "seed {seed}");
        assert!(fixture.metrics.render().contains(r#"reason="unavailable""#), "seed {seed} injected no fault");
    };
    join_all((0..4).map(run)).await;
}

#[tokio::test]
async fn increments_apply_once_across_agent_and_writer_restarts() {
    let mut fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let tasks: Vec<_> = (0..8).map(|_| tokio::spawn(count_up(guest.clone(), 30))).collect();

    // Restart as soon as a transaction is visible, which races with the delivery of its replies.
    let key = layout::entry("uid-a", BUCKET, "n");
    for sum in [20, 60, 100, 140, 180] {
        let reached =
            |kv: &KeyValue| kv.key == key && str::from_utf8(&kv.value).unwrap().parse::<i64>().unwrap() >= sum;
        fixture.wait_for(|stored| stored.iter().any(reached)).await;
        fixture.restart().await;
    }
    assert_each_sum_once(tasks, 240).await;
}

#[tokio::test]
async fn retried_swap_returns_its_first_result() {
    let mut fixture = Fixture::start().await;
    let swap = || {
        vec![Operation::new(
            BUCKET,
            "lock",
            Action::Swap(Swap { expected: None, value: "mine".into(), revision: None }),
        )]
    };
    let session = Session { id: 1, sequence: 1, since: 0 };
    assert_eq!(outputs(fixture.send(session, swap()).await), [Output::Boolean(true)]);

    fixture.restart().await;
    assert_eq!(outputs(fixture.send(session, swap()).await), [Output::Boolean(true)]);
    assert_eq!(outputs(fixture.send(Session { sequence: 2, ..session }, swap()).await), [Output::Boolean(false)]);
}

#[tokio::test]
async fn delayed_attempt_of_an_older_batch_is_not_applied() {
    let fixture = Fixture::start().await;
    let session = Session { id: 1, sequence: 2, since: 0 };
    fixture.send(session, increment()).await;
    assert!(matches!(fixture.send(Session { sequence: 1, ..session }, increment()).await, Reply::Invalid(_)));
    assert_eq!(fixture.guest("a").get("n").await.unwrap(), "1");
}

#[tokio::test]
async fn session_records_are_bounded_and_an_evicted_batch_is_not_applied_again() {
    let mut fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let first = Session { id: 0, sequence: 1, since: fixture.store.revision() };
    guest.set("k", "before").await.unwrap();
    fixture.send(first, increment()).await;

    let since = fixture.store.revision();
    join_all((1..=SESSIONS_MAX as u64).map(|id| fixture.send(Session { id, sequence: 1, since }, increment()))).await;
    assert_eq!(fixture.stored(&layout::sessions("uid-a")).await.len(), SESSIONS_MAX);

    fixture.restart().await;
    assert!(matches!(fixture.send(first, increment()).await, Reply::NewSession(_)));
    assert_eq!(guest.get("n").await.unwrap(), (SESSIONS_MAX + 1).to_string());
    guest.set("k", "an idle client renews its session").await.unwrap();
}
