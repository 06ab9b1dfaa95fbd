//! Entries with an expiration.

use component_base::Clock;

use super::*;
use crate::{layout::Usage, plan::Planner};

const PAST: &str = "\0coracle-kv-1\n{\"expiration\":1}\nvalue";
const FUTURE: &str = "\0coracle-kv-1\n{\"expiration\":4102444800,\"metadata\":1}\nvalue";

impl Fixture {
    /// Waits until the keys of the namespace `a` are `expected`.
    async fn wait_for_entries(&self, expected: &[&str]) {
        let prefix = layout::bucket("uid-a", BUCKET);
        self.wait_for(|stored| {
            let keys = stored.iter().filter_map(|kv| kv.key.strip_prefix(prefix.as_bytes()));
            keys.eq(expected.iter().map(|key| key.as_bytes()))
        })
        .await;
    }
}

#[tokio::test]
async fn expired_entries_are_deleted_and_free_their_quota() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    guest.set("future", FUTURE).await.unwrap();
    guest.set("plain", "value").await.unwrap();

    guest.fill(0..300, PAST).await;

    fixture.wait_for_entries(&["future", "plain"]).await;
    let size = |key, value: &str| layout::entry_size(&layout::entry("uid-a", BUCKET, key), value.as_bytes());
    let usage = Planner::load(fixture.service.clone()).unwrap().total();
    assert_eq!(usage, Usage { bytes: size("future", FUTURE) + size("plain", "value"), keys: 2 });
}

#[tokio::test]
async fn entry_expires_without_a_further_write_unless_it_was_replaced() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let soon = SystemClock.now().as_second() + 2;
    let value = format!("\0coracle-kv-1\n{{\"expiration\":{soon}}}\n");

    guest.set("expires", value.clone()).await.unwrap();
    guest.set("replaced", value).await.unwrap();
    guest.set("replaced", FUTURE).await.unwrap();

    fixture.wait_for_entries(&["replaced"]).await;
    assert!(SystemClock.now().as_second() >= soon);
}

#[tokio::test]
async fn reaching_a_quota_frees_the_entries_of_an_earlier_leader() {
    let mut fixture = Fixture::start().await;
    fixture.guest("a").set("old", "value").await.unwrap();
    fixture.guest("b").set("other", "value").await.unwrap();
    fixture.stop().await;
    fixture.write(Op::Put { key: layout::entry("uid-a", BUCKET, "old"), value: PAST.into(), lease: 0 }).await;
    fixture.write(Op::DeleteRange { range: KeyRange::key(layout::usage("uid-a")) }).await;
    let total_bytes = Planner::load(fixture.service.clone()).unwrap().total().bytes;
    fixture.restart_with_limits(Limits { total_bytes, ..Limits::default() }).await;

    assert_eq!(fixture.guest("b").set("new", "value").await, Err(Reason::TotalQuota));

    fixture.wait_for_entries(&[]).await;
    assert_eq!(fixture.guest("b").set("new", "value").await, Ok(()));
}
