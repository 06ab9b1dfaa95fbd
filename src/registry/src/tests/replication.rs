//! Several servers.

use std::{fs, time::Duration};

use futures::future::join_all;

use super::*;

#[tokio::test]
async fn push_is_acknowledged_only_with_a_majority_of_voters() {
    let mut cluster = Cluster::new(3).await;
    let learner = cluster.add_server(false, 0);

    cluster.set_down(&[1, 2]);
    let reply = cluster.servers[0].put_blob("app", b"layer").await.expect(503);
    assert!(reply.json()["errors"][0]["message"].as_str().unwrap().contains("majority"), "{reply:?}");
    learner.put_blob("app", b"layer").await.expect(503);
    cluster.servers[0].get_blob("app", b"layer").await.expect_error(404, "BLOB_UNKNOWN");

    cluster.set_down(&[2]);
    cluster.servers[0].push("app", "v1", b"layer").await;
    assert!(cluster.servers[1].file(b"layer").exists() && !cluster.servers[2].file(b"layer").exists());

    // The server that missed the push serves the image after the receiving one is lost.
    cluster.set_down(&[0, 3]);
    assert_eq!(cluster.servers[2].call("GET", "/v2/app/manifests/v1").await.expect(200).json(), image(b"layer"));
    assert_eq!(cluster.servers[2].get_blob("app", b"layer").await.expect(200).body.unwrap(), "layer");
}

#[tokio::test]
async fn new_server_fetches_all_files_without_a_request() {
    let mut cluster = Cluster::new(1).await;
    cluster.servers[0].push("app", "v1", b"layer").await;

    let joined = cluster.add_server(false, 0);
    let copied = async {
        while joined.file_count("blobs/sha256") < 3 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = joined.registry.clone().run_maintenance() => unreachable!(),
        result = tokio::time::timeout(Duration::from_secs(60), copied) => result.unwrap(),
    }
}

#[tokio::test]
async fn corrupt_file_is_never_served_whole_and_is_replaced() {
    let cluster = Cluster::new(3).await;
    let [first, second, third] = &cluster.servers[..] else { unreachable!() };
    first.push("app", "v1", b"layer").await;
    for server in [second, third] {
        server.get_blob("app", b"layer").await.expect(200);
    }

    for server in [first, second] {
        fs::write(server.file(b"layer"), "LAYER").unwrap();
    }
    assert_eq!(first.get_blob("app", b"layer").await.body, None);
    assert_eq!(first.get_blob("app", b"layer").await.expect(200).body.unwrap(), "layer");
}

#[tokio::test]
async fn pushing_again_restores_a_lost_blob() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    server.push("app", "v1", b"layer").await;
    fs::remove_file(server.file(b"layer")).unwrap();

    server.call("HEAD", &format!("/v2/app/blobs/{}", Digest::of(b"layer"))).await.expect(404);
    server.put_manifest("app", "v2", &image(b"layer")).await.expect_error(400, "MANIFEST_BLOB_UNKNOWN");
    server.push("app", "v1", b"layer").await;
    server.get_blob("app", b"layer").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_concurrent_pushes_creates_a_tag() {
    let cluster = Cluster::new(3).await;
    let layers = [b"one", b"two", b"six"];
    for layer in layers {
        cluster.servers[0].push("app", "staged", layer).await;
    }

    for tag in ["a", "b", "c", "d", "e"] {
        let pushes = cluster.servers.iter().zip(layers).map(async |(server, layer)| {
            let pusher = server.with_token(Some("create:repositories:"));
            pusher.put_manifest("app", tag, &image(layer)).await.status.as_u16()
        });
        let mut statuses = join_all(pushes).await;
        statuses.sort_unstable();
        assert_eq!(statuses, [201, 403, 403]);
    }
}
