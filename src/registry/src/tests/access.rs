//! The permissions that each request needs.

use super::*;

const PUSHER: &str = "get:repositories:team,create:repositories:team";

#[tokio::test]
async fn missing_or_invalid_credentials_get_a_challenge() {
    let cluster = Cluster::new(1).await;
    cluster.servers[0].push("app", "v1", b"layer").await;
    let anonymous = cluster.servers[0].with_token(None);

    // The first is `user:expired`, the second has no colon, and the third is not base64.
    let invalid = ["Basic dXNlcjpleHBpcmVk", "Basic YWRtaW4=", "Basic !", "Bearer expired"];
    for headers in invalid.map(|value| vec![("authorization", value)]).into_iter().chain([Vec::new()]) {
        for path in ["/v2/", "/v2/_catalog", "/v2/app/manifests/v1"] {
            let reply = anonymous.send("GET", path, &headers, ()).await.expect_error(401, "UNAUTHORIZED");
            assert_eq!(reply.header("www-authenticate"), "Basic realm=\"coracle\"");
        }
    }
}

#[tokio::test]
async fn reader_cannot_write() {
    let cluster = Cluster::new(1).await;
    cluster.servers[0].push("app", "v1", b"layer").await;
    let reader = cluster.servers[0].with_token(Some("get:repositories:"));

    reader.call("GET", "/v2/app/manifests/v1").await.expect(200);
    reader.get_blob("app", b"layer").await.expect(200);
    reader.put_blob("app", b"new").await.expect_error(403, "DENIED");
    reader.put_manifest("app", "v2", &image(b"layer")).await.expect_error(403, "DENIED");
    reader.call("DELETE", "/v2/app/manifests/v1").await.expect_error(403, "DENIED");
    reader.call("GET", "/v2/_catalog").await.expect_error(403, "DENIED");
}

#[tokio::test]
async fn moving_a_tag_needs_update() {
    let cluster = Cluster::new(1).await;
    let pusher = cluster.servers[0].with_token(Some(PUSHER));
    let first = pusher.push("team/app", "v1", b"first").await;
    assert_eq!(pusher.push("team/app", "v1", b"first").await, first, "pushing again moves nothing");

    pusher.push("team/app", "v2", b"second").await;
    pusher.put_manifest("team/app", "v1", &image(b"second")).await.expect_error(403, "DENIED");
    assert_eq!(pusher.call("HEAD", "/v2/team/app/manifests/v1").await.header("docker-content-digest"), first);

    let owner = pusher.with_token(Some("create:repositories:team,update:repositories:team"));
    owner.put_manifest("team/app", "v1", &image(b"second")).await.expect(201);
}

#[tokio::test]
async fn repository_name_selects_resource_and_namespace() {
    let cluster = Cluster::new(1).await;
    let unprivileged = cluster.servers[0].with_token(Some("nothing"));
    for (name, permission) in [
        ("app", "create:repositories:"),
        ("app.v2", "create:repositories:"),
        ("team/a/b", "create:repositories:team"),
        ("docker.io/library/nginx", "create:mirrors:"),
        ("localhost/app", "create:mirrors:"),
        ("host_5000/app", "create:mirrors:"),
    ] {
        assert_eq!(unprivileged.put_blob(name, b"x").await.expect(403).json()["errors"][0]["message"], permission);
    }
}

#[tokio::test]
async fn blobs_and_uploads_do_not_leak_between_repositories_or_users() {
    let cluster = Cluster::new(1).await;
    let admin = &cluster.servers[0];
    admin.push("private/app", "v1", b"secret").await;
    let pusher = admin.with_token(Some(PUSHER));

    let mount = format!("/v2/team/app/blobs/uploads/?mount={}&from=private/app", Digest::of(b"secret"));
    let upload = pusher.call("POST", &mount).await.expect(202).header("location").to_owned();
    pusher.get_blob("team/app", b"secret").await.expect_error(404, "BLOB_UNKNOWN");

    admin.call("GET", &upload).await.expect_error(404, "BLOB_UPLOAD_UNKNOWN");
    pusher.call("GET", &upload.replace("team/app", "team/other")).await.expect_error(404, "BLOB_UPLOAD_UNKNOWN");
    pusher.call("GET", &upload).await.expect(204);
}
