//! Tests of snapshots with an in-process server.

use std::{fs, num::NonZeroUsize, sync::Arc, time::Duration};

use component_base::{Clock, OsEntropy, SharedClock, SystemClock, clock::ManualClock};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use storage::{Alarm, AlarmKind, Store};
use tempfile::TempDir;

use super::*;
use crate::{
    Config, Server, loopback_client,
    tests::{config, start},
};

const HOUR: SignedDuration = SignedDuration::from_hours(1);

/// Waits until the snapshots in `dir` satisfy `condition`, and returns them.
async fn wait_for_files(dir: &Path, condition: impl Fn(&[Header]) -> bool) -> Vec<Header> {
    let wait = async {
        loop {
            let headers: Vec<_> = list(dir).into_iter().flatten().filter_map(|entry| entry.header.ok()).collect();
            if condition(&headers) {
                return headers;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap_or_else(|_| panic!("{:?}", list(dir)))
}

async fn post(server: &Server, path: &str) -> kube::Result<Vec<u8>> {
    let request = http::Request::post(path).body(Vec::new()).unwrap();
    let mut body = Box::pin(loopback_client(&server.api).request_stream(request).await?);
    let mut bytes = Vec::new();
    futures::AsyncReadExt::read_to_end(&mut body, &mut bytes).await.unwrap();
    Ok(bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn schedule_follows_the_clock_and_key_rotations_and_deletes_only_its_own_files() {
    let data = TempDir::new().unwrap();
    let manual = Arc::new(ManualClock::new(SystemClock.now()));
    let dir = data.path().join(DEFAULT_DIR);
    let schedule = Schedule {
        dir: dir.clone(),
        interval: HOUR.unsigned_abs(),
        retention: NonZeroUsize::new(2).unwrap(),
        volumes: false,
        s3: None,
    };
    let server = start(Config { snapshots: Scheduling::Configured(schedule), ..config(&data, manual.clone(), None) })
        .await
        .unwrap();

    let start = wait_for_files(&dir, |files| files.len() == 1).await[0].created;
    let first = list(&dir).unwrap().remove(0).path;
    for name in ["manual-1.snapshot", "scheduled-00000000-2-1.snapshot"] {
        fs::copy(&first, dir.join(name)).unwrap();
    }

    for hours in [1, 2] {
        manual.set(start + HOUR * hours);
        wait_for_files(&dir, |files| files.last().is_some_and(|file| file.created == manual.now())).await;
    }
    let files = wait_for_files(&dir, |files| files.len() == 4).await;
    let times: Vec<_> = files.iter().map(|file| file.created).collect();
    assert_eq!(times, [start, start, start + HOUR, start + HOUR * 2]);
    assert!(!first.exists());

    post(&server, "/coracle/v1/encryption/rotate").await.unwrap();
    wait_for_files(&dir, |newer| newer.last().is_some_and(|file| file.key != files[0].key)).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn default_snapshots_need_no_setting_and_follow_the_clusters_changes() {
    let data = TempDir::new().unwrap();
    let manual = Arc::new(ManualClock::new(SystemClock.now()));
    let created = manual.now();
    let dir = data.path().join(DEFAULT_DIR);
    let retention = NonZeroUsize::new(5).unwrap();
    let schedule = Schedule { dir: dir.clone(), interval: DEFAULT_INTERVAL, retention, volumes: false, s3: None };
    let snapshots = Scheduling::Default(schedule);
    let server = start(Config { snapshots, ..config(&data, manual.clone(), None) }).await.unwrap();

    let namespaces = Api::<Namespace>::all(loopback_client(&server.api));
    manual.set(created + HOUR);
    let first = wait_for_files(&dir, |files| files.len() == 1).await.remove(0);
    assert_eq!(first.created, created + HOUR, "none is taken at start-up");

    let label = Patch::Merge(serde_json::json!({"metadata": {"labels": {"changed": "true"}}}));
    namespaces.patch("default", &PatchParams::default(), &label).await.unwrap();
    manual.set(created + HOUR * 13);
    wait_for_files(&dir, |files| files.last().is_some_and(|file| file.created == manual.now())).await;

    post(&server, "/coracle/v1/encryption/rotate").await.unwrap();
    wait_for_files(&dir, |files| files.last().is_some_and(|file| file.key != first.key)).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_clears_alarms_and_corrupt_store_is_not_saved() {
    let old = TempDir::new().unwrap();
    let new = TempDir::new().unwrap();
    let clock: SharedClock = Arc::new(SystemClock);
    let server = start(config(&old, clock.clone(), None)).await.unwrap();
    server.store.set_alarm(Alarm { member: Alarm::CLUSTER, kind: AlarmKind::NoSpace }, true).await.unwrap();
    let file = old.path().join("full.snapshot");
    fs::write(&file, post(&server, PATH).await.unwrap()).unwrap();

    server.store.set_alarm(Alarm::CLUSTER_CORRUPT, true).await.unwrap();
    let error = post(&server, PATH).await.unwrap_err().to_string();
    assert!(error.contains("the store is corrupt"), "{error}");
    server.stop().await;

    let key_file = Some(old.path().join("server").join(encryption::KEY_FILE));
    let data_dir = new.path().to_owned();
    let entropy = Arc::new(OsEntropy);
    let restored =
        Restore { file, data_dir, key_file, force: true, clock: clock.clone(), entropy }.run().await.unwrap();

    let server = start(config(&new, clock, None)).await.unwrap();
    assert_eq!(server.store.keyspace().alarms(), Default::default());
    assert!(server.store.compacted_revision() >= restored.revision && restored.revision > restored.header.revision);
    server.stop().await;
}
