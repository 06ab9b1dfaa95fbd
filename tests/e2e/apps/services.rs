//! MySQL, outbound MQTT, NATS requests, language models, blobs, secrets, TLS and devices.

use std::{fs, net::SocketAddr};

use serde_json::{Value, json};
use test_support::{MariaDbServer, MqttBroker, NatsServer, RecordingServer, RedisServer, s3_server};

use super::{deployment, roll_out, triggers::Site};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{cli, deploy, expect_exit, get, run},
    ports::free_port,
};

/// Runs `probe-services`, and returns its address.
pub(super) fn serve(site: &Site, annotations: &Value, env: &[(&str, &str)]) -> SocketAddr {
    let port = free_port();
    site.cluster.import("probe-services.wasm", "services:v1");
    let mut client = deployment("client", "services:v1", site.dir.path(), annotations, env);
    client["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": port}]);
    roll_out(&site.cluster, &client);
    ([127, 0, 0, 1], port).into()
}

#[test]
fn guest_publishes_and_gets_one_reply_from_a_queue_group() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let nats = NatsServer::start();
    let triggers = json!([
        {"type": "mqtt", "address": broker.url(), "topic": "$share/app/out", "qos": 2},
        {"type": "nats", "address": nats.url(), "subject": "orders.*", "queue_group": "app"},
    ]);
    roll_out(&site.cluster, &site.handler("app", 2, &triggers));
    let mqtt = format!("mqtt://127.0.0.1:{}", broker.port);
    let address = serve(&site, &json!({"coracle.dev/messaging": nats.url()}), &[("MQTT", &mqtt)]);

    assert_eq!(get(address, "/nats"), "ping");
    assert_eq!(get(address, "/mqtt"), "Ok(())");
    assert_eq!(site.wait_for_lines(2), ["orders.new ping", "out hello"]);
}

#[test]
fn async_handlers_reply_and_reject() {
    let site = Site::start();
    let nats = NatsServer::start();
    let redis = RedisServer::start();
    let triggers = json!([
        {"type": "nats", "address": nats.url(), "subject": "orders.*"},
        {"type": "redis", "address": redis.url(), "channel": "news"},
    ]);
    site.cluster.import("probe-async.wasm", "async:v1");
    let mut handler = site.handler("app", 1, &triggers);
    handler["spec"]["template"]["spec"]["containers"][0]["image"] = "async:v1".into();
    roll_out(&site.cluster, &handler);
    let address = serve(&site, &json!({"coracle.dev/messaging": nats.url()}), &[]);

    assert_eq!(["/nats", "/nats-async"].map(|path| get(address, path)), ["ping", "pong"]);
    redis.publish("news", "one");
    assert_eq!(site.wait_for_lines(3), ["orders.new ping", "orders.new pong", "redis one"]);

    get(address, "/nats-reject");
    site.cluster.wait_for_events(&["MessageParked: parked a message on \"orders.bad\" as a dead letter"]);
    let (list, _) = expect_exit(0, &mut cli(&site.cluster, &["dead-letters", "list", "-o", "json"]));
    let letters: Value = serde_json::from_str(&list).unwrap();
    assert!(letters[0]["state"] == "stopped" && letters[0]["attempts"] == 1, "{list}");
}

#[test]
fn guest_reaches_mysql_a_model_and_a_tls_server() {
    let site = Site::start();
    let mysql = MariaDbServer::start();
    let redis = RedisServer::start();
    let model = RecordingServer::start(|path| {
        let response = match path {
            "/v1/embeddings" => json!({"data": [{"index": 1, "embedding": [2]}, {"index": 0, "embedding": [0.5]}]}),
            _ => json!({"choices": [{"message": {"content": "Hello"}}]}),
        };
        Some(response.to_string().into_bytes())
    });
    fs::write(site.dir.path().join("ca.pem"), &redis.ca_pem).unwrap();

    let annotations = json!({"coracle.dev/llm": format!("http://{}/v1", model.address), "coracle.dev/llm-models": "llama2-chat=tiny"});
    let mysql_url = mysql.url();
    let tls_port = redis.tls_port.to_string();
    let env =
        [("MYSQL", &*mysql_url), ("TLS_PORT", &tls_port), ("SSL_CERT_FILE", "/host/ca.pem"), ("OPENAI_API_KEY", "key")];
    let address = serve(&site, &annotations, &env);

    assert_eq!(["/mysql", "/tls", "/llm"].map(|path| get(address, path)), ["Some(7)", "+OK\r\n", "Hello"]);
    assert_eq!(get(address, "/embeddings"), "[[0.5], [2.0]]");
    let rejected = get(address, "/tls-wrong-name");
    assert!(rejected.contains("invalid peer certificate"), "{rejected}");
    let request = model.requests("/v1/chat/completions").remove(0);
    let body: Value = serde_json::from_slice(request.body()).unwrap();
    assert_eq!([&body["model"], &body["messages"][0]["content"]], ["tiny", "Say hello"]);
    assert_eq!(request.headers()["authorization"], "Bearer key");
}

#[test]
fn guest_reads_secrets_and_devices() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-services.wasm"), &["--secret", "token=abc"]);

    assert_eq!(get(address, "/secret"), r#"SecretValue::String("abc") Some(SecretsError::NotFound)"#);
    assert_eq!(get(address, "/secret-async"), r#"SecretValue::String("abc")"#);
    assert_eq!(get(address, "/devices"), "[] 0 true");
}

const BLOBSTORE_OUTPUT: &str = "true [1, 2, 3] 300000 [\"b\", \"c\"]\n\
    Some(Error::NoSuchObject) Some(Error::ContainerAlreadyExists) Some(Error::NoSuchContainer)";

#[test]
fn guest_streams_objects_through_the_async_blobstore() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-services.wasm"), &[]);

    assert_eq!(get(address, "/blobstore"), BLOBSTORE_OUTPUT);
}

#[test]
fn blobs_outlive_their_app_and_belong_to_no_other() {
    let cluster = Cluster::up();
    let objects = |app: &str| {
        let query = [
            "sql",
            app,
            "--database=.blobs",
            "SELECT container, name, CAST(data AS TEXT) FROM objects, chunks WHERE object = id",
        ];
        expect_exit(0, &mut cli(&cluster, &query)).0
    };
    let arguments = ["--name=photos", "--", "blobstore"];
    assert_eq!(expect_exit(0, &mut run(&cluster, &guest("probe-capabilities.wasm"), &arguments)).0.trim(), "ok");

    let (_, stderr) = expect_exit(0, &mut cli(&cluster, &["delete", "photos"]));
    assert!(stderr.contains("coracle sql delete photos --database .blobs"), "{stderr}");
    let rows = objects("photos");
    assert!(rows.contains("dir/note") && rows.contains("hello") && !rows.contains("work"), "{rows}");

    get(deploy(&cluster, &guest("probe-services.wasm"), &["--name=other"]), "/blobstore");
    assert!(!objects("other").contains("dir/note"));
}

#[test]
fn both_blobstore_interfaces_store_objects_in_s3() {
    let server = s3_server!();
    let site = Site::start();
    fs::write(site.dir.path().join("ca.pem"), &server.ca_pem).unwrap();
    let variables = server.variables();
    let mut env: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
    env.push(("SSL_CERT_FILE", "/host/ca.pem"));
    let annotations = json!({"coracle.dev/blobstore": "s3://bucket/app"});

    assert_eq!(get(serve(&site, &annotations, &env), "/blobstore"), BLOBSTORE_OUTPUT);

    site.cluster.import("probe-capabilities.wasm", "capabilities:v1");
    let mut spec =
        deployment("wasi", "capabilities:v1", site.dir.path(), &annotations, &env)["spec"]["template"]["spec"].take();
    spec["restartPolicy"] = "Never".into();
    spec["containers"][0]["args"] = json!(["blobstore"]);
    let metadata = json!({"name": "wasi", "annotations": annotations});
    site.cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string());
    site.cluster.wait_for("jsonpath={.status.containerStatuses[0].state.terminated.reason}", "pod/wasi");
    assert_eq!(site.cluster.kubectl(&["logs", "wasi"]), "ok\n");
    assert_eq!(server.names("app/kept/dir"), ["note"]);
}
