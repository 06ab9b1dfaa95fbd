//! Compatibility with stored data. `testdata/layout-1.txt` has one key and its value in hex per line. It must never
//! change: a new layout gets a new sample, and the old ones must stay readable.

use keyvalue_proto::{Failure, Swap};

use super::*;

const SAMPLE: &str = include_str!("../../testdata/layout-1.txt");
const SESSION: Session = Session { id: 0xc0ffee, sequence: 5, since: 0 };

fn sample_batch() -> Vec<Operation> {
    vec![
        Operation::new(BUCKET, "greeting", Action::Set("hello".into())),
        Operation::new("other", "a/b", Action::Swap(Swap { expected: None, value: "x".into(), revision: None })),
        Operation::new(BUCKET, "n", Action::Increment(-42)),
        Operation::new(BUCKET, "greeting", Action::Increment(1)),
    ]
}

#[tokio::test]
async fn current_version_writes_the_sample() {
    let fixture = Fixture::start().await;
    fixture.send(SESSION, sample_batch()).await;
    let line = |kv: &KeyValue| format!("{} {}\n", String::from_utf8_lossy(&kv.key), hex::encode(&kv.value));
    assert_eq!(fixture.stored(PREFIX).await.iter().map(line).collect::<String>(), SAMPLE);
}

#[tokio::test]
async fn sample_keeps_its_values_session_and_usage() {
    let mut fixture = Fixture::start().await;
    fixture.stop().await;
    for (key, value) in SAMPLE.lines().map(|line| line.split_once(' ').unwrap()) {
        fixture.write(Op::Put { key: key.into(), value: hex::decode(value).unwrap().into(), lease: 0 }).await;
    }
    fixture.restart_with_limits(Limits { namespace_keys: 3, ..Limits::default() }).await;

    let not_a_counter = Output::Failed(Failure { reason: Reason::NotACounter.into(), ..Failure::default() });
    let replayed = outputs(fixture.send(SESSION, sample_batch()).await);
    assert_eq!(replayed, [Output::Empty(()), Output::Boolean(true), Output::Number(-42), not_a_counter]);

    let guest = fixture.guest("a");
    assert_eq!(guest.get("greeting").await.unwrap(), "hello");
    assert_eq!(guest.run("n", Action::Increment(2)).await, Ok(Output::Number(-40)));
    assert_eq!(guest.set("fourth", "").await, Err(Reason::KeyQuota));
}
