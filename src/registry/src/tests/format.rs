//! Compatibility with stored data. `testdata/v1.json` has the records and files of format 1, and must never change.

use std::{collections::BTreeMap, fs};

use serde::Deserialize;
use storage::{KeyRange, Op, RangeRequest, Store, Txn};

use super::*;
use crate::{blobs::REPLICA_GRACE, maintenance::sync_files};

#[derive(Debug, PartialEq, Deserialize)]
struct Sample {
    /// Values by store key.
    records: BTreeMap<String, String>,
    /// Contents by path within the registry's directory.
    files: BTreeMap<String, String>,
}

fn sample() -> Sample {
    serde_json::from_str(include_str!("../../testdata/v1.json")).unwrap()
}

#[tokio::test]
async fn format_1_opens_whole() {
    let (mut cluster, sample) = (Cluster::new(0).await, sample());
    let puts =
        sample.records.into_iter().map(|(key, value)| Op::Put { key: key.into(), value: value.into(), lease: 0 });
    cluster.store.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
    for (path, content) in sample.files.iter().chain([(&"uploads/0".to_owned(), &"left by a crash".to_owned())]) {
        let path = cluster.dir.path().join("0").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    let server = cluster.add_server(true, 0);
    sync_files(&server.registry, tokio::time::Instant::now() + 2 * REPLICA_GRACE).await.unwrap();
    assert_eq!((server.file_count("blobs/sha256"), server.file_count("uploads")), (sample.files.len(), 0));

    let list = server.call("GET", "/v2/team/app/manifests/v1").await.expect(200);
    assert_eq!(list.header("content-type"), INDEX);
    let entry = format!("/v2/team/app/manifests/{}", list.json()["manifests"][0]["digest"].as_str().unwrap());
    assert_eq!(server.call("GET", &entry).await.expect(200).json(), image(b"layer"));
    for content in ["layer", "pending"] {
        assert_eq!(server.get_blob("team/app", content.as_bytes()).await.expect(200).body.unwrap(), content);
    }
}

#[tokio::test]
async fn pushes_write_format_1() {
    let (cluster, sample) = (Cluster::new(1).await, sample());
    let server = &cluster.servers[0];
    for content in ["{}", "layer", "pending"] {
        server.put_blob("team/app", content.as_bytes()).await.expect(201);
    }
    for (tag, media_type) in [("single", MANIFEST), ("v1", INDEX)] {
        let manifest = sample.files.values().find(|content| content.contains(media_type)).unwrap();
        server.send("PUT", &format!("/v2/team/app/manifests/{tag}"), &[], manifest.clone()).await.expect(201);
    }

    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let records = cluster.store.range(RangeRequest::new(KeyRange::all())).await.unwrap().kvs;
    let records = records.iter().map(|record| (text(&record.key), text(&record.value))).collect();
    let files = sample.files.keys().map(|path| (path.clone(), fs::read_to_string(server.dir.join(path)).unwrap()));
    assert_eq!(Sample { records, files: files.collect() }, sample);
}
