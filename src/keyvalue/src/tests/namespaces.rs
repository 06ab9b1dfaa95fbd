//! Isolation and deletion of namespaces.

use super::*;

fn has_no_key_of(uid: &'static str) -> impl Fn(&[KeyValue]) -> bool {
    move |stored| stored.iter().all(|kv| !String::from_utf8_lossy(&kv.key).contains(uid))
}

#[tokio::test]
async fn namespaces_and_buckets_do_not_share_keys() {
    let fixture = Fixture::start().await;
    let (a, b) = (fixture.guest("a"), fixture.guest("b"));
    a.set("x/y", "secret").await.unwrap();
    assert_eq!(b.get("x/y").await, None);
    assert_eq!(b.get("../../../uid-a/entries/7:default/x/y").await, None);
    assert_eq!(a.0.execute(Operation::new("default/x", "y", Action::Get(()))).await, Ok(Output::Empty(())));
}

#[tokio::test]
async fn deleting_a_namespace_deletes_its_data_and_releases_its_quota() {
    let fixture = Fixture::with_limits(Limits { total_bytes: 20_000, ..Limits::default() }, 0).await;
    let (a, b) = (fixture.guest("a"), fixture.guest("b"));
    b.set("kept", "value").await.unwrap();
    assert!(a.fill(0..400, "value").await.contains(&Err(Reason::TotalQuota)));
    assert_eq!(b.set("large", vec![0; 10_000]).await, Err(Reason::TotalQuota));

    fixture.delete_namespace("a").await;
    fixture.wait_for(has_no_key_of("uid-a")).await;
    assert_eq!(b.get("kept").await.unwrap(), "value");
    assert_eq!(b.set("large", vec![0; 10_000]).await, Ok(()));
}

#[tokio::test]
async fn write_that_was_authorized_before_the_deletion_leaves_no_data() {
    let fixture = Fixture::start().await;
    fixture.delete_namespace("a").await;
    let reply = fixture.send(Session { id: 1, sequence: 1, since: 0 }, increment()).await;
    assert_eq!(reply, Reply::Forbidden("namespace \"a\" has been deleted".to_owned()));
    assert_eq!(fixture.stored(PREFIX).await, []);
}

#[tokio::test]
async fn next_leader_finishes_the_deletion_and_a_recreated_namespace_starts_empty() {
    let mut fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    guest.fill(0..1000, "old").await;

    // The writer shares this thread, so it cannot run ahead of a watch, as it can of a read.
    let range = KeyRange::prefix(layout::entries("uid-a"));
    let mut deletions = fixture.store.watch(WatchRequest { range, start_revision: None }).unwrap();
    fixture.delete_namespace("a").await;
    while deletions.next().await.unwrap().unwrap().events.is_empty() {}
    fixture.stop().await;
    assert!(!fixture.stored(&layout::entries("uid-a")).await.is_empty(), "the deletion was interrupted");

    fixture.create_namespace("a", "uid-new").await;
    fixture.restart().await;
    assert_eq!(guest.get("0000").await, None);
    guest.set("0001", "new").await.unwrap();
    fixture.wait_for(has_no_key_of("uid-a")).await;
    assert_eq!(guest.get("0001").await.unwrap(), "new");
}
