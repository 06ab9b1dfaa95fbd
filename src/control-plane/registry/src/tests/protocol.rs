//! The distribution API on one server.

use futures::stream;
use oci::{Algorithm, MANIFEST_BYTES_MAX};
use oci_client::{
    Client, Reference,
    client::{ClientConfig, ClientProtocol, Config as ImageConfig, ImageLayer},
    secrets::RegistryAuth,
};

use super::*;
use crate::{blobs::BLOB_BYTES_MAX, uploads::UPLOADS_MAX};

#[tokio::test]
async fn oci_client_pushes_mounts_lists_and_pulls() {
    let _ = net_utils::tls::crypto_provider().install_default();
    let cluster = Cluster::new(1).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, cluster.servers[0].router.clone()).into_future());
    let reference = |name: &str, tag: &str| Reference::with_tag(host.clone(), name.to_owned(), tag.to_owned());

    let basic = RegistryAuth::Basic("anyone".to_owned(), "admin".to_owned());
    for (tag, use_monolithic_push, auth) in [("a", false, basic), ("b", true, RegistryAuth::Bearer("admin".to_owned()))]
    {
        let client =
            Client::new(ClientConfig { protocol: ClientProtocol::Http, use_monolithic_push, ..Default::default() });
        // Larger than one of the client's chunks.
        let layer = ImageLayer::new(tag.repeat(5 << 20).into_bytes(), "application/wasm".to_owned(), None);
        let config = ImageConfig::new(b"{}".to_vec(), "application/vnd.wasm.config.v0+json".to_owned(), None);
        let image = reference("team/app", tag);
        client.push(&image, std::slice::from_ref(&layer), config, &auth, None).await.unwrap();

        let pulled = client.pull(&image, &auth, vec!["application/wasm"]).await.unwrap();
        assert!(pulled.layers[0].data == layer.data);
        assert_eq!(client.list_tags(&image, &auth, None, None).await.unwrap().tags.last().unwrap(), tag);

        client.mount_blob(&reference("other", tag), &image, &layer.sha256_digest()).await.unwrap();
        cluster.servers[0].get_blob("other", &layer.data).await.expect(200);
    }
}

#[tokio::test]
async fn chunked_upload_rejects_gaps_and_resumes() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let upload = server.start_upload("app").await;
    let patch = async |range: &str, body: Body| server.send("PATCH", &upload, &[("content-range", range)], body).await;

    assert_eq!(patch("0-2", "abc".into()).await.expect(202).header("range"), "0-2");
    for range in ["0-2", "4-6", "3-9", "3-1", "x", "3-18446744073709551615"] {
        patch(range, "def".into()).await.expect_error(416, "BLOB_UPLOAD_INVALID");
    }

    let interrupted = stream::iter([Ok("de"), Err(io::Error::from(io::ErrorKind::ConnectionReset))]);
    patch("3-5", Body::from_stream(interrupted)).await.expect_error(400, "BLOB_UPLOAD_INVALID");
    assert_eq!(server.call("GET", &upload).await.expect(204).header("range"), "0-4");

    let finish = format!("{upload}?digest={}", Digest::of(b"abcdef").to_string().replace(':', "%3A"));
    let location = server.send("PUT", &finish, &[], "f").await.expect(201).header("location").to_owned();
    assert_eq!(server.call("GET", &location).await.expect(200).body.unwrap(), "abcdef");
    server.call("GET", &upload).await.expect_error(404, "BLOB_UPLOAD_UNKNOWN");
}

#[tokio::test]
async fn upload_without_space_is_drained_up_to_a_limit() {
    let mut cluster = Cluster::new(1).await;
    let server = cluster.add_server(false, 1 << 20);
    for (mebibytes, is_drained) in [(4, true), (64, false)] {
        let (read, mebibytes_read) = tokio::sync::watch::channel(0);
        let frames = (1..=mebibytes).map(move |count| {
            read.send_replace(count);
            io::Result::Ok(vec![0; 1 << 20])
        });

        let upload = server.start_upload("app").await;
        let reply = server.send("PATCH", &upload, &[], Body::from_stream(stream::iter(frames))).await;
        assert!(reply.json().to_string().contains("quota"), "{}", reply.json());
        assert_eq!(*mebibytes_read.borrow() == mebibytes, is_drained, "{mebibytes} MiB");
    }
}

#[tokio::test]
async fn blob_is_served_in_ranges() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let path = server.put_blob("app", b"0123456789").await.expect(201).header("location").to_owned();
    assert_eq!(server.call("HEAD", &path).await.expect(200).header("content-length"), "10");

    for (range, status, content_range, body) in [
        ("bytes=2-4", 206, "bytes 2-4/10", "234"),
        ("bytes=7-", 206, "bytes 7-9/10", "789"),
        ("bytes=-2", 206, "bytes 8-9/10", "89"),
        ("bytes=8-18446744073709551615", 206, "bytes 8-9/10", "89"),
        ("bytes=10-", 416, "bytes */10", ""),
        ("bytes=12-20", 416, "bytes */10", ""),
        ("bytes=-0", 416, "bytes */10", ""),
        ("bytes=4-2", 200, "", "0123456789"),
        ("bytes=0-1,4-5", 200, "", "0123456789"),
    ] {
        let reply = server.send("GET", &path, &[("range", range)], ()).await.expect(status);
        assert_eq!((reply.header("content-range"), reply.body.as_deref()), (content_range, Some(body.as_bytes())));
    }

    server.put_blob("app", b"").await.expect(201);
    assert_eq!(server.get_blob("app", b"").await.expect(200).body.unwrap(), "");
}

#[tokio::test]
async fn content_with_wrong_digest_is_rejected_and_leaves_no_file() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let other = Digest::of(b"other");

    let monolithic = format!("/v2/app/blobs/uploads/?digest={other}");
    server.send("POST", &monolithic, &[], "content").await.expect_error(400, "DIGEST_INVALID");
    let session = format!("{}?digest={other}", server.start_upload("app").await);
    server.send("PUT", &session, &[], "content").await.expect_error(400, "DIGEST_INVALID");
    server.put_manifest("app", &other.to_string(), &image(b"x")).await.expect_error(400, "DIGEST_INVALID");

    assert_eq!((server.file_count("uploads"), server.file_count("blobs/sha256")), (0, 0));
    server.call("GET", "/v2/app/tags/list").await.expect_error(404, "NAME_UNKNOWN");
}

#[tokio::test]
async fn manifest_must_be_valid_and_complete() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    server.push("app", "v1", b"layer").await;
    server.put_blob("other", b"elsewhere").await.expect(201);
    let changed = |pointer: &str, value: Value| {
        let mut manifest = image(b"layer");
        *manifest.pointer_mut(pointer).unwrap() = value;
        manifest
    };

    for (manifest, code) in [
        (image(b"elsewhere"), "MANIFEST_BLOB_UNKNOWN"),
        (index(&image(b"absent")), "MANIFEST_BLOB_UNKNOWN"),
        (changed("/layers/0/size", json!(6)), "SIZE_INVALID"),
        (changed("/layers/0/size", json!(-1)), "MANIFEST_INVALID"),
        (changed("/layers/0/digest", json!("sha256:../../x")), "MANIFEST_INVALID"),
        (changed("/layers", json!(vec![descriptor(b"layer"); 2001])), "MANIFEST_INVALID"),
        (changed("/schemaVersion", json!(1)), "MANIFEST_INVALID"),
        (changed("/config", Value::Null), "MANIFEST_INVALID"),
        (changed("/mediaType", json!("text/html")), "MANIFEST_INVALID"),
        (changed("/mediaType", json!(INDEX)), "MANIFEST_INVALID"),
        (json!("text"), "MANIFEST_INVALID"),
    ] {
        server.put_manifest("app", "v1", &manifest).await.expect_error(400, code);
    }

    let kept = server.call("GET", "/v2/app/manifests/v1").await.expect(200);
    assert_eq!((kept.json(), kept.header("content-type")), (image(b"layer"), MANIFEST));
}

#[tokio::test]
async fn malformed_paths_are_rejected() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let long = "a".repeat(256);
    for name in ["..", "../store", "a//b", "a/", "A", "a:tag", "a%2fb", "a%00", "a___b", "-a", "_catalog", &long] {
        server.put_blob(name, b"x").await.expect_error(400, "NAME_INVALID");
    }
    for tag in ["", "..", "-a", "a%2fb", &long] {
        server.put_manifest("app", tag, &image(b"x")).await.expect_error(400, "MANIFEST_INVALID");
        server.call("GET", &format!("/v2/app/manifests/{tag}")).await.expect_error(404, "MANIFEST_UNKNOWN");
    }
    for digest in ["sha256:00", "..", &format!("sha256:{}", "A".repeat(64)), &format!("sha512:{}", "a".repeat(64))] {
        server.call("GET", &format!("/v2/app/blobs/{digest}")).await.expect_error(400, "DIGEST_INVALID");
    }

    server.call("GET", "/v2/app").await.expect_error(404, "UNSUPPORTED");
    server.call("PATCH", "/v2/app/blobs/uploads/..").await.expect_error(404, "BLOB_UPLOAD_UNKNOWN");
    server.call("POST", "/v2/app/tags/list").await.expect_error(405, "UNSUPPORTED");
    assert!(!server.dir.exists());
}

/// A body that announces a length and never sends anything.
struct Announced(u64);

impl hyper::body::Body for Announced {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<io::Result<hyper::body::Frame<Bytes>>>> {
        std::task::Poll::Pending
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        hyper::body::SizeHint::with_exact(self.0)
    }
}

#[tokio::test]
async fn oversized_input_is_rejected_without_reading_it_all() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let endless = Body::from_stream(stream::repeat_with(|| Ok::<_, io::Error>(vec![b' '; 1 << 20])));

    for body in [endless, Body::new(Announced(MANIFEST_BYTES_MAX as u64 + 1))] {
        server.send("PUT", "/v2/app/manifests/v1", &[], body).await.expect_error(413, "SIZE_INVALID");
    }
    let upload = server.start_upload("app").await;
    server
        .send("PATCH", &upload, &[], Body::new(Announced(BLOB_BYTES_MAX + 1)))
        .await
        .expect_error(413, "SIZE_INVALID");
    assert_eq!(server.file_count("uploads"), 0);
}

#[tokio::test]
async fn open_uploads_are_limited() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let mut upload = String::new();
    for _ in 0..UPLOADS_MAX {
        upload = server.start_upload("app").await;
    }

    server.put_blob("app", b"x").await.expect_error(429, "TOOMANYREQUESTS");
    server.put_manifest("app", "v1", &image(b"x")).await.expect_error(429, "TOOMANYREQUESTS");
    server.call("DELETE", &upload).await.expect(204);
    server.put_blob("app", b"x").await.expect(201);
}

#[tokio::test]
async fn tags_and_catalog_are_paginated() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    for (name, tag) in [("app", "C"), ("app", "a"), ("app", "b"), ("app/sub", "x"), ("app-2", "y")] {
        server.push(name, tag, b"layer").await;
    }

    let first = server.call("GET", "/v2/app/tags/list?n=2").await.expect(200);
    assert_eq!(first.json(), json!({"name": "app", "tags": ["a", "b"]}));
    assert_eq!(first.header("link"), "</v2/app/tags/list?n=2&last=b>; rel=\"next\"");
    let second = server.call("GET", "/v2/app/tags/list?n=2&last=b").await;
    assert_eq!((&second.json()["tags"], second.header("link")), (&json!(["C"]), ""));
    assert_eq!(server.call("GET", "/v2/app/tags/list?n=0").await.json()["tags"], json!([]));
    server.call("GET", "/v2/app/tags/list?n=-1").await.expect(400);

    let catalog = server.call("GET", "/v2/_catalog?last=app").await.expect(200);
    assert_eq!(catalog.json(), json!({"repositories": ["app-2", "app/sub"]}));
}

#[tokio::test]
async fn deletion_never_breaks_another_image() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let manifest = format!("/v2/app/manifests/{}", server.push("app", "v1", b"layer").await);
    server.push("app", "alias", b"layer").await;
    let list = server.put_manifest("app", "multi", &index(&image(b"layer"))).await.expect(201);

    server.call("DELETE", "/v2/app/manifests/alias").await.expect(202);
    server.call("GET", "/v2/app/manifests/alias").await.expect_error(404, "MANIFEST_UNKNOWN");
    server.call("DELETE", &manifest).await.expect_error(405, "DENIED");
    server.call("DELETE", &format!("/v2/app/blobs/{}", Digest::of(b"layer"))).await.expect_error(405, "DENIED");

    server.call("DELETE", list.header("location")).await.expect(202);
    server.call("DELETE", &manifest).await.expect(202);
    server.call("GET", "/v2/app/manifests/v1").await.expect_error(404, "MANIFEST_UNKNOWN");
    server.call("DELETE", &format!("/v2/app/blobs/{}", Digest::of(b"layer"))).await.expect(202);
    server.get_blob("app", b"layer").await.expect_error(404, "BLOB_UNKNOWN");
    assert_eq!(server.call("GET", "/v2/_catalog").await.json(), json!({"repositories": []}));
}

#[tokio::test]
async fn non_distributable_layer_is_optional() {
    let cluster = Cluster::new(1).await;
    let server = &cluster.servers[0];
    let mut manifest = image(b"foreign");
    manifest["layers"][0]["mediaType"] = json!("application/vnd.oci.image.layer.nondistributable.v1.tar+gzip");
    manifest["layers"][0]["urls"] = json!(["https://vendor.test/layer"]);
    server.put_blob("app", b"{}").await.expect(201);
    server.put_manifest("app", "v1", &manifest).await.expect(201);
    server.get_blob("app", b"foreign").await.expect(404);

    // Once pushed, it belongs to the image like any layer.
    let blob = server.put_blob("app", b"foreign").await.expect(201);
    server.put_manifest("app", "v1", &manifest).await.expect(201);
    server.call("DELETE", blob.header("location")).await.expect_error(405, "DENIED");
}

#[tokio::test]
async fn sha512_content_is_verified_replicated_and_reopened() {
    let cluster = Cluster::new(2).await;
    let [origin, replica] = &cluster.servers[..] else { unreachable!() };
    let digest = Algorithm::Sha512.digest(b"abc");
    assert!(digest.to_string().starts_with("sha512:ddaf35a193617aba"), "the test vector of FIPS 180");
    for (content, status) in [("abd", 400), ("abc", 201)] {
        let upload = format!("{}?digest={digest}", origin.start_upload("app").await);
        origin.send("PUT", &upload, &[], content).await.expect(status);
    }

    let mut manifest = image(b"abc");
    manifest["layers"][0]["digest"] = json!(digest);
    let reference = Algorithm::Sha512.digest(manifest.to_string().as_bytes()).to_string();
    origin.put_blob("app", b"{}").await.expect(201);
    origin.put_manifest("app", &reference, &manifest).await.expect(201);

    cluster.set_down(&[0]);
    let pulled = replica.call("GET", &format!("/v2/app/manifests/{reference}")).await.expect(200);
    assert_eq!((pulled.json(), pulled.header("docker-content-digest")), (manifest, reference.as_str()));
    assert_eq!(replica.call("GET", &format!("/v2/app/blobs/{digest}")).await.expect(200).body.unwrap(), "abc");

    let blob = crate::Blob { digest, size: 3 };
    let restored = cluster.dir.path().join("restored");
    crate::import(&restored, &[blob], &b"abc"[..]).unwrap();
    for dir in [&replica.dir, &restored] {
        assert!(crate::blobs::BlobStore::open(dir, 0, Default::default()).contains(blob));
    }
}
