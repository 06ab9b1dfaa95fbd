//! The referrers API.

use storage::{KeyRange, Op, RangeRequest, Store, Txn};

use super::{garbage::collect, *};
use crate::maintenance::UNTAGGED_RETENTION;

/// Returns an artifact of the given type whose subject is `image(b"layer")`.
fn artifact(artifact_type: &str, note: &str) -> Value {
    let mut artifact = image(b"{}");
    artifact["artifactType"] = artifact_type.into();
    artifact["subject"] = descriptor(image(b"layer").to_string().as_bytes());
    artifact["annotations"] = json!({"note": note});
    artifact
}

fn digest(manifest: &Value) -> String {
    Digest::of(manifest.to_string().as_bytes()).to_string()
}

fn path(query: &str) -> String {
    format!("/v2/app/referrers/{}{query}", digest(&image(b"layer")))
}

async fn attach(server: &Server, artifact: &Value) -> Reply {
    server.put_blob("app", b"{}").await.expect(201);
    server.put_manifest("app", &digest(artifact), artifact).await.expect(201)
}

async fn count(server: &Server) -> usize {
    server.call("GET", &path("")).await.expect(200).json()["manifests"].as_array().unwrap().len()
}

#[tokio::test]
async fn referrers_are_listed_and_filtered_by_a_server_that_missed_their_push() {
    let cluster = Cluster::new(3).await;
    let [origin, _, absent] = &cluster.servers[..] else { unreachable!() };
    assert_eq!(count(origin).await, 0);

    cluster.set_down(&[2]);
    let signature = artifact("x/signature", "a");
    assert_eq!(attach(origin, &signature).await.header("oci-subject"), digest(&image(b"layer")));
    attach(origin, &artifact("", "typed by its config")).await;

    cluster.set_down(&[0]);
    assert_eq!(count(absent).await, 2);
    let filtered = absent.call("GET", &path("?artifactType=x/signature")).await.expect(200);
    assert_eq!([filtered.header("content-type"), filtered.header("oci-filters-applied")], [INDEX, "artifactType"]);
    let expected = json!({
        "mediaType": MANIFEST, "digest": digest(&signature), "size": signature.to_string().len(),
        "artifactType": "x/signature", "annotations": {"note": "a"},
    });
    assert_eq!(filtered.json()["manifests"], json!([expected]));

    let by_config = absent.call("GET", &path("?artifactType=application/octet-stream")).await.json();
    assert_eq!(by_config["manifests"][0]["annotations"]["note"], "typed by its config");
    absent.call("GET", "/v2/app/referrers/latest").await.expect_error(400, "DIGEST_INVALID");
}

#[tokio::test]
async fn large_list_is_paginated() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    for note in ["a", "b"] {
        attach(server, &artifact("x/sbom", &note.repeat(1 << 20))).await;
    }

    let first = server.call("GET", &path("?artifactType=x/sbom")).await.expect(200);
    let next = first.header("link").split(['<', '>']).nth(1).unwrap();
    let second = server.call("GET", next).await.expect(200);
    assert_eq!([second.header("link"), second.header("oci-filters-applied")], ["", "artifactType"]);
    let [first, second] = [first, second].map(|page| page.json()["manifests"].as_array().unwrap().clone());
    assert!(first.len() == 1 && second.len() == 1 && first != second);
}

#[tokio::test]
async fn referrer_is_kept_as_long_as_its_subject() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    server.push("app", "v1", b"layer").await;
    attach(server, &artifact("x/signature", "a")).await;

    cluster.advance(UNTAGGED_RETENTION);
    collect(server).await;
    assert_eq!(count(server).await, 1);

    server.call("DELETE", "/v2/app/manifests/v1").await.expect(202);
    collect(server).await;
    assert_eq!((count(server).await, server.file_count("blobs/sha256")), (0, 0));
}

#[tokio::test]
async fn signature_tag_is_kept_as_long_as_its_subject() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let tag = |layer: &[u8]| format!("{}.sig", digest(&image(layer)).replace(':', "-"));
    let tags = async || server.call("GET", "/v2/app/tags/list").await.json()["tags"].clone();
    for name in ["expires", "deleted"] {
        server.push("app", name, name.as_bytes()).await;
        server.push("app", &tag(name.as_bytes()), b"signature").await;
    }
    server.push("app", &tag(b"in another repository"), b"other signature").await;

    cluster.advance(UNTAGGED_RETENTION);
    collect(server).await;
    assert_eq!(tags().await.as_array().unwrap().len(), 5);

    server.call("DELETE", "/v2/app/manifests/expires").await.expect(202);
    server.call("DELETE", &format!("/v2/app/manifests/{}", digest(&image(b"deleted")))).await.expect(202);
    collect(server).await;
    assert_eq!(tags().await, json!([tag(b"in another repository")]));

    collect(server).await;
    server.call("GET", &format!("/v2/app/manifests/{}", digest(&image(b"signature")))).await.expect(404);
}

#[tokio::test]
async fn referrer_of_an_earlier_release_is_found_through_the_tag_schema() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let signature = artifact("x/signature", "a");
    attach(server, &signature).await;

    let key = format!("{}app:manifest/{}", crate::PREFIX, digest(&signature));
    let stored = cluster.store.range(RangeRequest::new(KeyRange::key(key.clone()))).await.unwrap();
    let mut record: Value = serde_json::from_slice(&stored.kvs[0].value).unwrap();
    record.as_object_mut().unwrap().remove("subject");
    let put = Op::Put { key: key.into(), value: record.to_string().into(), lease: 0 };
    cluster.store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
    assert_eq!(count(server).await, 0);

    server.put_manifest("app", &digest(&image(b"layer")).replace(':', "-"), &index(&signature)).await.expect(201);
    assert_eq!(count(server).await, 1);
}
