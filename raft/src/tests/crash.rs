//! Repeatedly kills a writing process. No acknowledged write may be lost or applied twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use component_base::entropy::{Entropy, SeededEntropy};
use storage::Store;

use super::{all, open, put};

/// The environment variable that passes the data directory to the child.
const DIR_VAR: &str = "CORACLE_RAFT_CRASH_FOLDER";
const ROUNDS: u64 = 20;
const WRITERS: usize = 8;

/// Writes until it is killed, and prints each acknowledgement.
#[test]
#[ignore = "run as a subprocess by the test below"]
fn writer() {
    let dir = env::var(DIR_VAR).expect("the test below sets it");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let store = open(Path::new(&dir)).await;
        let writers = (0..WRITERS).map(|writer| {
            let store = store.clone();
            tokio::spawn(async move {
                // Keys are unique across runs, because they include the revision at startup.
                let start = store.revision();
                for n in 0..u64::MAX {
                    let key = format!("{writer}/{start}/{n}");
                    let revision = put(&store, key.clone(), value(&key)).await.unwrap().revision;
                    // Print each line with one write, so that a kill cannot truncate it.
                    std::io::stdout().write_all(format!("ack {key} {revision}\n").as_bytes()).unwrap();
                }
            })
        });
        futures::future::join_all(writers).await;
    });
}

/// Returns a key's value. Some values are large, to trigger flushes and compactions.
fn value(key: &str) -> String {
    key.repeat(if key.ends_with('3') { 5000 } else { 1 })
}

fn start(dir: &Path) -> Child {
    let name = "tests::crash::writer";
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", name, "--ignored", "--nocapture", "--test-threads=1"]).env(DIR_VAR, dir);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
}

/// Kills a writer after `count` acknowledgements, and returns all that it printed.
fn round(dir: &Path, count: usize) -> Vec<(String, u64)> {
    let mut child = start(dir);
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut acknowledged = Vec::new();
    for line in lines {
        // Skip the test harness's own output.
        let line = line.unwrap();
        let Some((_, line)) = line.split_once("ack ") else { continue };
        let (key, revision) = line.split_once(' ').unwrap();
        acknowledged.push((key.to_owned(), revision.parse().unwrap()));
        if acknowledged.len() == count {
            child.kill().unwrap();
        }
    }

    child.wait().unwrap();
    assert!(acknowledged.len() >= count, "the writer exited after {} writes", acknowledged.len());
    acknowledged
}

#[test]
fn sigkill_loses_no_acknowledged_write_and_reuses_no_revision() {
    let dir = tempfile::tempdir().unwrap();
    let entropy = SeededEntropy::new(20_261_125);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut acknowledged = BTreeMap::new();
    let mut revisions = BTreeSet::new();
    for number in 0..ROUNDS {
        let mut random = [0; 2];
        entropy.fill(&mut random);

        // Also kill it during startup.
        let mut opening = start(dir.path());
        std::thread::sleep(Duration::from_millis(random[1].into()) / 4);
        opening.kill().unwrap();
        opening.wait().unwrap();
        for (key, revision) in round(dir.path(), 1 + usize::from(random[0])) {
            assert!(revisions.insert(revision), "round {number}: revision {revision} was used twice");
            assert_eq!(acknowledged.insert(key, revision), None);
        }

        runtime.block_on(async {
            let store = open(dir.path()).await;
            let found: BTreeMap<String, (String, u64)> =
                all(&store).await.unwrap().into_iter().map(|(key, value, revision)| (key, (value, revision))).collect();
            for (key, revision) in &acknowledged {
                assert!(found.get(key) == Some(&(value(key), *revision)), "round {number}: {key} was lost or changed");
            }
            // Applied but unacknowledged writes have unique revisions too.
            let all_revisions: BTreeSet<u64> = found.values().map(|(_, revision)| *revision).collect();
            assert_eq!(all_revisions.len(), found.len());
            assert!(all_revisions.last() <= Some(&store.revision()));
            store.close().await;
        });
    }
}
