//! Watches, and the liveness of containers.

use std::{pin::pin, time::Duration};

use guest_data_client::keyvalue::Watch;
use keyvalue_proto::{List, WatchedRead};
use serde_json::json;
use tokio::time::timeout;

use super::*;

const DEADLINE: Duration = Duration::from_secs(60);
/// Longer than a client takes to start its long poll.
const QUIET: Duration = Duration::from_millis(600);

fn get(key: &str) -> Operation {
    Operation::new(BUCKET, key, Action::Get(()))
}

impl Fixture {
    async fn put_pod(&self, state: &str) {
        let status = json!({"containerStatuses": [{"name": "app", "state": {state: {}}}]});
        let value = json!({"spec": {"nodeName": "node"}, "status": status}).to_string().into();
        self.write(Op::Put { key: format!("{PODS}a/pod").into(), value, lease: 0 }).await;
    }

    async fn put_node(&self, ready: &str) {
        let value = json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}}).to_string().into();
        self.write(Op::Put { key: format!("{NODES}node").into(), value, lease: 0 }).await;
    }
}

/// Reads through `watch`, and checks that it reports `change` and nothing before. Returns the output before the change.
async fn observe(watch: &Watch, read: Operation, change: impl Future<Output = ()>) -> Output {
    let mut changed = pin!(watch.changed());
    let output = watch.execute(read).await.unwrap();
    assert!(timeout(QUIET, &mut changed).await.is_err(), "nothing has changed yet");

    change.await;
    timeout(DEADLINE, changed).await.expect("the change is reported");
    output
}

#[tokio::test]
async fn watch_reports_a_new_value_and_a_new_key() {
    let fixture = Fixture::start().await;
    let writer = fixture.guest("a");
    let watch = Watch::new(fixture.guest("a").0);
    let list = Operation::new(BUCKET, "", Action::List(List::default()));

    observe(&watch, get("k"), async { writer.set("k", "1").await.unwrap() }).await;
    observe(&watch, list, async { writer.set("other", "1").await.unwrap() }).await;
    assert_eq!(observe(&watch, get("k"), writer.delete("k")).await, Output::Value("1".into()));
}

#[tokio::test]
async fn watch_reports_a_change_from_before_it_waits() {
    let fixture = Fixture::start().await;
    let watch = Watch::new(fixture.guest("a").0);
    let changed = watch.changed();
    watch.execute(get("k")).await.unwrap();

    fixture.guest("a").set("k", "1").await.unwrap();

    timeout(DEADLINE, changed).await.expect("the change is reported");
}

#[tokio::test]
async fn watches_of_one_client_report_only_their_own_reads() {
    let fixture = Fixture::start().await;
    let guest = fixture.guest("a");
    let first = Watch::new(guest.0.clone());
    let second = Watch::new(guest.0.clone());
    let mut second_changed = pin!(second.changed());
    second.execute(get("second")).await.unwrap();

    // The first watch runs the long poll, and the second has to continue it.
    let unrelated_writes = async {
        fixture.guest("b").set("second", "1").await.unwrap();
        guest.set("first", "1").await.unwrap();
    };
    observe(&first, get("first"), unrelated_writes).await;
    assert!(timeout(QUIET, &mut second_changed).await.is_err());

    guest.set("second", "1").await.unwrap();
    timeout(DEADLINE, second_changed).await.expect("the change is reported");
}

#[tokio::test]
async fn watch_reports_the_loss_of_its_server() {
    let mut fixture = Fixture::start().await;
    let watch = Watch::new(fixture.guest("a").0);

    observe(&watch, get("k"), fixture.restart()).await;
}

#[tokio::test]
async fn container_is_running_only_while_its_node_is_ready() {
    let fixture = Fixture::start().await;
    let watch = Watch::new(fixture.guest("a").0);
    let is_running = |name| Operation::new("", name, Action::IsRunning(()));
    fixture.put_node("True").await;

    let before = [
        observe(&watch, is_running("pod/app"), fixture.put_pod("running")).await,
        observe(&watch, is_running("pod/app"), fixture.put_node("Unknown")).await,
        observe(&watch, is_running("pod/app"), fixture.put_node("True")).await,
        observe(&watch, is_running("pod/app"), fixture.put_pod("waiting")).await,
    ];
    assert_eq!(before, [false, true, false, true].map(Output::Boolean));

    fixture.put_pod("running").await;
    assert_eq!(watch.execute(is_running("pod/sidecar")).await, Ok(Output::Boolean(false)));
    assert_eq!(fixture.guest("b").0.execute(is_running("pod/app")).await, Ok(Output::Boolean(false)));
}

#[test]
fn watch_of_a_write_is_invalid() {
    let operation = Operation::new(BUCKET, "k", Action::Delete(()));
    let request = Request { watch: vec![WatchedRead { operation, digest: 0 }], ..Request::default() };
    assert_eq!(request.validate(), Err(keyvalue_proto::ValidationError::InvalidWatch));
}
