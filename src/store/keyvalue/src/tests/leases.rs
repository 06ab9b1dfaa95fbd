//! Cached reads.

use std::time::Duration;

use faulty_store::FaultyStore;
use keyvalue_proto::LeaseCall;

use super::*;

impl Fixture {
    /// Replaces the writer with one that grants leases.
    async fn allow_leases(&mut self, store: SharedStore) {
        self.tasks.push(tokio::spawn(self.service.clone().lead(Term::standalone(store))));
        tokio::task::yield_now().await;
    }

    async fn is_leased(&self) -> bool {
        let acquire = vec![Operation::new(BUCKET, "", Action::Lease(LeaseCall::default()))];
        matches!(outputs(self.send(Session::default(), acquire).await)[..], [Output::Lease(grant)] if grant.micros > 0)
    }
}

/// Reads `key` until that needs no round trip, and returns the cached result.
async fn cached(guest: &Guest, key: &str) -> Option<Bytes> {
    let warm_up = async {
        loop {
            guest.get(key).await;
            if let Some(value) = guest.get(key).now_or_never() {
                return value;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), warm_up).await.expect("the read is cached")
}

#[tokio::test]
async fn repeated_read_needs_no_round_trip_and_sees_every_write() {
    let mut fixture = Fixture::start().await;
    fixture.allow_leases(Arc::new(fixture.store.clone())).await;
    let reader = fixture.guest("a");
    assert_eq!(cached(&reader, "k").await, None);

    fixture.guest("a").set("k", "remote").await.unwrap();
    assert_eq!(reader.get("k").await.unwrap(), "remote");
    assert_eq!(cached(&reader, "k").await.unwrap(), "remote");
    assert_eq!(reader.run("k", Action::Exists(())).await, Ok(Output::Boolean(true)));
    assert_eq!(reader.0.execute(Operation::new("other", "k", Action::Get(()))).await, Ok(Output::Empty(())));

    reader.set("k", "own").await.unwrap();
    assert_eq!(reader.get("k").await.unwrap(), "own");
}

#[tokio::test]
async fn no_lease_is_granted_without_a_quorum() {
    assert!(!Fixture::start().await.is_leased().await);
}

#[tokio::test]
async fn pending_write_of_an_earlier_leadership_commits_before_a_lease_is_granted() {
    let mut fixture = Fixture::start().await;
    let store = Arc::new(FaultyStore::new(fixture.store.clone(), 0));
    fixture.restart_with_store(store.clone()).await;
    let guest = fixture.guest("a");
    guest.set("n", "0").await.unwrap();

    store.delay_next();
    let pending = fixture.send(Session { id: 1, sequence: 1, since: 0 }, increment()).await;
    assert!(matches!(pending, Reply::Unavailable(_)), "{pending:?}");
    fixture.allow_leases(store).await;

    while !fixture.is_leased().await {}
    assert_eq!(guest.get("n").await.unwrap(), "1");
}
