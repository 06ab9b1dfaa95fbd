//! Quotas, expiry and garbage collection.

use std::time::Duration;

use storage::{Alarm, AlarmKind, Op, Store, Txn};
use tokio::time::Instant;

use super::*;
use crate::{
    blobs::REPLICA_GRACE,
    maintenance::{
        RELEASE_RETENTION, RETENTION_UNDER_PRESSURE, UNTAGGED_RETENTION, UPLOAD_RETENTION, collect_garbage, sync_files,
    },
    uploads::UPLOAD_TTL,
};

/// Runs all maintenance as if the grace period of replicas had passed.
pub async fn collect(server: &Server) {
    collect_garbage(&server.registry).await.unwrap();
    sync_files(&server.registry, Instant::now() + 2 * REPLICA_GRACE).await.unwrap();
}

#[tokio::test]
async fn untagged_image_expires_unless_a_workload_uses_it() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let unused = server.push("app", "dev", b"unused").await;
    let pinned = server.push("app", "dev", b"pinned").await;
    server.push("app", "dev", b"tagged").await;
    server.put_blob("app", b"orphan").await.expect(201);

    // The workload that matters is on the second page.
    let pod = |number: u32| {
        let value = if number == 299 { json!({"image": format!("app@{pinned}")}) } else { json!({"id": "sha256:é"}) };
        Op::Put { key: format!("{WORKLOADS}{number:03}").into(), value: value.to_string().into(), lease: 0 }
    };
    cluster.store.txn(Txn { success: (0..300).map(pod).collect(), ..Txn::default() }).await.unwrap();
    let present = || [b"unused", b"pinned", b"tagged", b"orphan"].map(|layer| server.file(layer).exists());

    let revision = cluster.store.revision();
    collect(server).await;
    assert_eq!((present(), cluster.store.revision()), ([true; 4], revision));

    cluster.advance(UPLOAD_RETENTION);
    collect(server).await;
    assert!(server.file(b"pinned").exists() && !server.file(b"orphan").exists());

    cluster.advance(UNTAGGED_RETENTION);
    collect(server).await;
    assert_eq!(present(), [false, true, true, false]);
    server.call("GET", &format!("/v2/app/manifests/{unused}")).await.expect_error(404, "MANIFEST_UNKNOWN");
    server.call("GET", &format!("/v2/app/manifests/{pinned}")).await.expect(200);
}

#[tokio::test]
async fn untagged_image_stays_as_long_as_the_artifact_that_names_it() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let named = server.push("app", "dev", b"named").await;
    server.push("app", "dev", b"tagged").await;
    server.push("channel", "stable", b"manifests").await;
    let mut artifact = image(b"manifests");
    artifact["annotations"] = json!({"dev.coracle.keeps": named});
    server.put_manifest("channel", "stable", &artifact).await.expect(201);

    cluster.advance(UNTAGGED_RETENTION);
    collect(server).await;
    assert!(server.file(b"named").exists());

    server.call("DELETE", "/v2/channel/manifests/stable").await.expect(202);
    collect(server).await;
    collect(server).await;
    assert!(!server.file(b"named").exists());
}

#[tokio::test]
async fn full_registry_rejects_pushes_until_space_is_freed() {
    let mut cluster = Cluster::new(0).await;
    let server = cluster.add_server(true, 100 << 10);
    let [old, new] = [1, 2].map(|byte| vec![byte; 60 << 10]);
    server.push("app", "dev", &old).await;

    let reply = server.put_blob("app", &new).await.expect_error(413, "DENIED");
    assert!(reply.json()["errors"][0]["message"].as_str().unwrap().contains("--registry-quota"), "{reply:?}");
    assert_eq!(server.file_count("uploads"), 0);

    server.push("app", "dev", b"small").await;
    cluster.advance(RETENTION_UNDER_PRESSURE);
    collect(&server).await;
    server.push("app", "dev", &new).await;
}

#[tokio::test]
async fn deleted_manifest_can_be_pushed_again_for_a_while_unless_space_is_short() {
    let mut cluster = Cluster::new(0).await;
    let server = cluster.add_server(true, 100 << 10);
    let manifest = format!("/v2/app/manifests/{}", server.push("app", "v1", b"layer").await);
    server.call("DELETE", &manifest).await.expect(202);
    collect(&server).await;
    server.put_manifest("app", "v1", &image(b"layer")).await.expect(201);

    server.call("DELETE", &manifest).await.expect(202);
    cluster.advance(RELEASE_RETENTION);
    collect(&server).await;
    assert_eq!(server.file_count("blobs/sha256"), 0);

    let large = vec![0; 60 << 10];
    server.call("DELETE", &format!("/v2/app/manifests/{}", server.push("app", "v1", &large).await)).await.expect(202);
    server.get_blob("app", &large).await.expect(404);
}

#[tokio::test]
async fn abandoned_upload_expires_and_releases_its_quota() {
    let mut cluster = Cluster::new(0).await;
    let server = cluster.add_server(true, 100 << 10);
    let upload = server.start_upload("app").await;
    let content = vec![0; 60 << 10];
    server.send("PATCH", &upload, &[], content.clone()).await.expect(202);
    server.put_blob("app", &content).await.expect(413);

    server.registry.uploads.expire(Instant::now() + UPLOAD_TTL);
    server.call("GET", &upload).await.expect_error(404, "BLOB_UPLOAD_UNKNOWN");
    assert_eq!(server.file_count("uploads"), 0);
    server.put_blob("app", &content).await.expect(201);
}

#[tokio::test]
async fn file_without_record_survives_while_a_push_may_need_it() {
    let cluster = Cluster::new(2).await;
    let [origin, replica] = &cluster.servers[..] else { unreachable!() };
    let blob = origin.put_blob("app", b"layer").await.expect(201).header("location").to_owned();
    origin.call("DELETE", &blob).await.expect(202);
    let later = || Instant::now() + Duration::from_secs(1);

    // The record of a hold that ends after the records were read may have been missed.
    let read_at = Instant::now();
    let hold = origin.registry.blobs.hold(Digest::of(b"layer"), Duration::ZERO);
    assert!(sync_files(&origin.registry, later()).await.unwrap());
    drop(hold);
    assert!(sync_files(&origin.registry, read_at).await.unwrap());
    assert!(origin.file(b"layer").exists());

    for server in [origin, replica] {
        sync_files(&server.registry, later()).await.unwrap();
    }
    assert!(!origin.file(b"layer").exists() && replica.file(b"layer").exists());
    collect(replica).await;
    assert!(!replica.file(b"layer").exists());
}

#[tokio::test]
async fn undecodable_record_stops_the_sweep() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let key = format!("/coracle/registry/v1/app:manifest/{}", server.push("app", "v1", b"layer").await);
    let put = Op::Put { key: key.into(), value: "{".into(), lease: 0 };
    cluster.store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();

    assert!(sync_files(&server.registry, Instant::now() + REPLICA_GRACE).await.is_err());
    assert!(server.file(b"layer").exists());
}

#[tokio::test]
async fn full_store_still_allows_pulls_and_deletions() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    server.push("app", "kept", b"kept").await;
    let manifest = server.push("app", "v1", b"layer").await;
    cluster.store.set_alarm(Alarm { member: 1, kind: AlarmKind::NoSpace }, true).await.unwrap();

    server.get_blob("app", b"layer").await.expect(200);
    server.call("DELETE", &format!("/v2/app/manifests/{manifest}")).await.expect(202);
}
