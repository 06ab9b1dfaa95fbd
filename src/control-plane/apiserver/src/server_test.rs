//! Tests of the complete API server on a real store, through the in-process client.

mod access;
mod aggregation;
mod allocations;
mod budgets;
mod claims;
mod conversion;
mod crds;
mod dual_stack;
mod flow_schemas;
mod network_policy;
mod request_span;
mod service_cidrs;
mod store_faults;
mod subresources;
mod watch_cache;
mod webhooks;
mod write_response;

use std::{sync::Arc, time::Duration};

use auth::UserInfo;
use axum::body::Body;
use cluster_network::{Backend, ClusterNetwork};
use component_base::{Clock, OsEntropy, SharedClock, SharedEntropy, SystemClock, Tasks, metrics::Metrics};
use futures::StreamExt;
use http::{Request, StatusCode, header};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use storage::{Alarm, Store};
use tower::ServiceExt;

use crate::{ApiServer, Config, Parts, cacher::Event};

struct Cluster {
    server: ApiServer,
    store: raft::RaftStore,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Self {
        Self::start_with_alarms(&[]).await
    }

    /// Starts a server on an empty store with `alarms` already raised.
    async fn start_with_alarms(alarms: &[Alarm]) -> Self {
        Self::start_with(alarms, "127.96.0.0/16".parse::<ipnet::Ipv4Net>().unwrap().into()).await
    }

    async fn start_with(alarms: &[Alarm], service_cidrs: cluster_network::DualStack) -> Self {
        Self::start_on(alarms, service_cidrs, |store| store).await
    }

    /// Starts a server on the view of the store that `wrap` returns.
    async fn start_on(
        alarms: &[Alarm],
        service_cidrs: cluster_network::DualStack,
        wrap: impl FnOnce(storage::SharedStore) -> storage::SharedStore,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let entropy: SharedEntropy = Arc::new(OsEntropy);
        let issuer = "https://kubernetes.default.svc.cluster.local";
        let tokens =
            auth::TokenSigner::new(&[&auth::tokens::generate_key().unwrap()], &[issuer.to_owned()], entropy.clone())
                .unwrap();

        let options = raft::Options {
            id: 1,
            cluster: "test".into(),
            server: raft::Server::default(),
            connect: Arc::new(raft::NoPeers),
            bootstrap: true,
            promotes_learners: true,
            guard: raft::GuardOptions::default(),
        };
        let store = raft::RaftStore::open(&dir.path().join("db"), options).await.unwrap();
        for alarm in alarms {
            store.set_alarm(*alarm, true).await.unwrap();
        }

        let tasks = Tasks::new();
        let pod_cidr = if service_cidrs.ipv4.addr().is_loopback() { "127.64.0.0/12" } else { "10.32.0.0/12" };
        let pod_cidr: ipnet::Ipv4Net = pod_cidr.parse().unwrap();
        let config = Config {
            advertised: "127.0.0.1:6443".parse().unwrap(),
            network: ClusterNetwork { pods: pod_cidr.into(), services: service_cidrs, backend: Backend::Auto },
            node_ports: (30000, 30003),
            seats: 600,
            kubelet_tls: None,
            ingress_nodes: None,
            tunnels: Arc::default(),
            default_toleration_seconds: Default::default(),
            plugins: Arc::default(),
            front_proxy: None,
            audit: None,
            client_cas: Arc::default(),
        };

        let server = ApiServer::start(Parts {
            config,
            store: wrap(Arc::new(store.clone())),
            clock,
            entropy,
            tasks: tasks.clone(),
            metrics: Metrics::new(),
            tokens: Arc::new(tokens),
            extra_routes: axum::Router::new(),
        })
        .await
        .unwrap();
        Self { server, store, tasks, _dir: dir }
    }

    async fn send(&self, user: &UserInfo, request: Request<Body>) -> http::Response<Body> {
        self.server.client_for(user.clone()).oneshot(request).await.unwrap()
    }

    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> (StatusCode, Value) {
        let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        self.call_as(&admin(), method, path, media, body.map(|body| body.to_string().into_bytes())).await
    }

    async fn call_as(
        &self,
        user: &UserInfo,
        method: &str,
        path: &str,
        media: &str,
        body: Option<Vec<u8>>,
    ) -> (StatusCode, Value) {
        let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, media);
        let response = self.send(user, request.body(body.map_or_else(Body::empty, Body::from)).unwrap()).await;
        let status = response.status();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned().into()))
    }

    async fn stop(self) {
        self.tasks.drain().await;
    }
}

fn admin() -> UserInfo {
    UserInfo {
        name: "admin".into(),
        groups: vec!["system:masters".into(), "system:authenticated".into()],
        ..UserInfo::default()
    }
}

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"app": "x"}}, "data": {"k": "v"}})
}

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test(flavor = "multi_thread")]
async fn create_get_list_patch_delete() {
    let cluster = Cluster::start().await;
    let (status, created) = cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let (status, again) = cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;
    assert_eq!((status, again["reason"].as_str()), (StatusCode::CONFLICT, Some("AlreadyExists")));
    let (_, read) = cluster.call("GET", &format!("{CONFIG_MAPS}/a"), None).await;
    assert_eq!(read, created);

    let (_, list) = cluster.call("GET", &format!("{CONFIG_MAPS}?labelSelector=app%3Dx"), None).await;
    assert_eq!(list["items"][0]["data"], json!({"k": "v"}));
    let (_, patched) = cluster.call("PATCH", &format!("{CONFIG_MAPS}/a"), Some(json!({"data": {"k": "w"}}))).await;
    assert_eq!(patched["data"]["k"], "w");

    let (status, stale) = cluster.call("PUT", &format!("{CONFIG_MAPS}/a"), Some(created)).await;
    assert_eq!((status, stale["reason"].as_str()), (StatusCode::CONFLICT, Some("Conflict")), "{stale}");
    let (_, deleted) = cluster.call("DELETE", &format!("{CONFIG_MAPS}/a"), None).await;
    assert_eq!(deleted["status"], "Success");
    assert_eq!(cluster.call("GET", &format!("{CONFIG_MAPS}/a"), None).await.0, StatusCode::NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_completes_after_alarm_is_disarmed() {
    let cluster = Cluster::start_with_alarms(&[Alarm::CLUSTER_CORRUPT]).await;
    let namespace = "/api/v1/namespaces/kube-system";
    assert_eq!(cluster.call("GET", namespace, None).await.0, StatusCode::NOT_FOUND);
    cluster.store.set_alarm(Alarm::CLUSTER_CORRUPT, false).await.unwrap();

    let bootstrapped = async {
        while cluster.call("GET", namespace, None).await.0 != StatusCode::OK {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), bootstrapped)
        .await
        .expect("bootstrap objects are created");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn response_carries_audit_id() {
    let cluster = Cluster::start().await;
    let audit_id = async |id: &str| {
        let request = Request::get("/version").header("Audit-ID", id).body(Body::empty()).unwrap();
        cluster.send(&admin(), request).await.headers()["audit-id"].to_str().unwrap().to_owned()
    };
    assert_eq!(audit_id("mine").await, "mine");
    let [one, other] = [audit_id("").await, audit_id("").await];
    assert!(one.len() == 36 && one != other, "{one} {other}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_parameter_limits_a_request() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.call("GET", "/version?timeout=soon", None).await.0, StatusCode::BAD_REQUEST);

    let stalled = Body::from_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>());
    let request = Request::post(format!("{CONFIG_MAPS}?timeout=10ms")).body(stalled).unwrap();
    let response = tokio::time::timeout(Duration::from_secs(30), cluster.send(&admin(), request)).await;
    assert_eq!(response.expect("the default timeout does not apply").status(), StatusCode::GATEWAY_TIMEOUT);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resource_version_on_create_is_rejected_after_admission() {
    let cluster = Cluster::start().await;
    let mut object = config_map("a");
    object["metadata"]["resourceVersion"] = "5".into();
    let (status, _) = cluster.call("POST", "/api/v1/namespaces/missing/configmaps", Some(object.clone())).await;
    assert_eq!(status, StatusCode::NOT_FOUND);

    let (_, error) = cluster.call("POST", CONFIG_MAPS, Some(object)).await;
    assert_eq!(error["message"], "resourceVersion should not be set on objects to be created");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_stores_nothing() {
    let cluster = Cluster::start().await;
    let (status, _) = cluster.call("POST", &format!("{CONFIG_MAPS}?dryRun=All"), Some(config_map("a"))).await;
    assert_eq!(status, StatusCode::CREATED);
    assert_eq!(cluster.call("GET", &format!("{CONFIG_MAPS}/a"), None).await.0, StatusCode::NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_bodies_are_rejected_without_side_effects() {
    let cluster = Cluster::start().await;
    let deep = format!("{{\"data\":{}1{}}}", "[".repeat(5000), "]".repeat(5000)).into_bytes();
    let cases: [(&str, Vec<u8>, u16); 9] = [
        ("application/json", b"{\"kind\":\"ConfigMap\",".to_vec(), 400),
        ("application/json", b"[]".to_vec(), 400),
        ("application/json", deep, 400),
        ("application/json", vec![b' '; apimachinery::budget::BODY_BYTES_MAX + 1], 413),
        ("application/yaml", b"a: [b".to_vec(), 400),
        ("text/csv", b"a,b".to_vec(), 415),
        ("application/vnd.kubernetes.protobuf", b"k8s\0".to_vec(), 415),
        ("application/vnd.kubernetes.protobuf", b"k8s\0\x0a\xff".to_vec(), 400),
        ("application/json", b"{\"kind\":\"Wrong\",\"apiVersion\":\"v1\"}".to_vec(), 400),
    ];

    for (media, body, want) in cases {
        let preview = String::from_utf8_lossy(&body[..body.len().min(40)]).into_owned();
        let (status, reply) = cluster.call_as(&admin(), "POST", CONFIG_MAPS, media, Some(body)).await;
        assert_eq!(status.as_u16(), want, "{media} {preview}: {reply}");
        assert_eq!(reply["kind"], "Status");
    }

    let patch = format!("{CONFIG_MAPS}/a");
    cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;

    for (media, body, want) in [
        ("application/apply-patch+yaml", "a: b", 422),
        ("application/unknown", "{}", 415),
        ("application/json-patch+json", "{}", 400),
        ("application/json-patch+json", "[{\"op\":\"remove\",\"path\":\"/nope\"}]", 422),
        ("application/merge-patch+json", "{\"a", 400),
    ] {
        let (status, reply) = cluster.call_as(&admin(), "PATCH", &patch, media, Some(body.into())).await;
        assert_eq!(status.as_u16(), want, "{media} {body}: {reply}");
    }

    let (_, list) = cluster.call("GET", CONFIG_MAPS, None).await;
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn list_pages_share_one_revision() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c", "d"] {
        cluster.call("POST", CONFIG_MAPS, Some(config_map(name))).await;
    }

    let (_, first) = cluster.call("GET", &format!("{CONFIG_MAPS}?limit=2"), None).await;
    assert_eq!(first["metadata"]["remainingItemCount"], 2);

    cluster.call("POST", CONFIG_MAPS, Some(config_map("bb"))).await;
    cluster.call("DELETE", &format!("{CONFIG_MAPS}/d"), None).await;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let (_, second) = cluster.call("GET", &format!("{CONFIG_MAPS}?limit=2&continue={token}"), None).await;
    let names: Vec<&str> =
        second["items"].as_array().unwrap().iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
    assert_eq!(names, ["c", "d"], "the second page is from the first page's revision");
    assert_eq!(second["metadata"]["resourceVersion"], first["metadata"]["resourceVersion"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_from_resource_version() {
    let cluster = Cluster::start().await;
    let (_, created) = cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{CONFIG_MAPS}?watch=true&resourceVersion={revision}");
    let response = cluster.send(&admin(), Request::get(&path).body(Body::empty()).unwrap()).await;
    let mut events = response.into_body().into_data_stream();
    cluster.call("PATCH", &format!("{CONFIG_MAPS}/a"), Some(json!({"data": {"k": "w"}}))).await;
    cluster.call("DELETE", &format!("{CONFIG_MAPS}/a"), None).await;

    let mut text = Vec::new();
    while text.iter().filter(|byte| **byte == b'\n').count() < 2 {
        text.extend_from_slice(&events.next().await.unwrap().unwrap());
    }

    let received: Vec<Value> = text
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect();
    assert_eq!(
        received.iter().map(|event| event["type"].as_str().unwrap()).collect::<Vec<_>>(),
        ["MODIFIED", "DELETED"]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bookmark_is_not_older_than_sent_events() {
    let cluster = Cluster::start().await;
    cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;
    let cacher = cluster.server.cacher().clone();
    cacher.sync().await.unwrap();
    let next = cacher.revision() + 1;
    let path =
        format!("{CONFIG_MAPS}?watch=true&resourceVersion={}&allowWatchBookmarks=true&timeoutSeconds=1", next - 1);
    let response = cluster.send(&admin(), Request::get(&path).body(Body::empty()).unwrap()).await;
    let mut events = response.into_body().into_data_stream();

    // Simulate a multi-resource write in progress: this resource has its event, but the cache revision has not
    // advanced.
    let cache = cacher.resource("", "configmaps").unwrap();
    cache.apply(vec![Event::Put(cache.get("default/a").unwrap().with_revision(next))], tokio::time::Instant::now());
    let mut text = Vec::new();
    while let Some(chunk) = events.next().await {
        text.extend_from_slice(&chunk.unwrap());
    }

    let last = text.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap();
    let last: Value = serde_json::from_slice(last).unwrap();
    let revision = last["object"]["metadata"]["resourceVersion"].as_str().unwrap().parse::<u64>().unwrap();
    assert!(last["type"] == "BOOKMARK" && revision >= next, "{last}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_events_end_with_a_bookmark() {
    let cluster = Cluster::start().await;
    cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;
    let path = format!(
        "{CONFIG_MAPS}?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1"
    );
    let (_, text) = cluster.call("GET", &path, None).await;
    let events: Vec<Value> = text.as_str().unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events[0]["type"], "ADDED");
    assert_eq!(events[1]["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finalizer_blocks_deletion_until_removed() {
    let cluster = Cluster::start().await;
    let mut object = config_map("a");
    object["metadata"]["finalizers"] = json!(["example.test/f"]);
    cluster.call("POST", CONFIG_MAPS, Some(object)).await;
    let (_, terminating) = cluster.call("DELETE", &format!("{CONFIG_MAPS}/a"), None).await;
    assert!(terminating["metadata"]["deletionTimestamp"].is_string(), "{terminating}");
    let patch = json!({"metadata": {"finalizers": null}});
    let (status, _) = cluster.call("PATCH", &format!("{CONFIG_MAPS}/a"), Some(patch)).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(cluster.call("GET", &format!("{CONFIG_MAPS}/a"), None).await.0, StatusCode::NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_services_get_distinct_ips_and_ports() {
    let cluster = Arc::new(Cluster::start().await);
    let services = "/api/v1/namespaces/default/services";
    let transform = |name: String| {
        let cluster = cluster.clone();
        async move {
            let service = json!({
                "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
                "spec": {"type": "NodePort", "ports": [{"port": 80, "protocol": "TCP"}]},
            });
            cluster.call("POST", services, Some(service)).await
        }
    };
    let results = futures::future::join_all((0..4).map(|number| transform(format!("s{number}")))).await;
    let mut addresses = Vec::new();
    let mut ports = Vec::new();
    for (status, service) in results {
        assert_eq!(status, StatusCode::CREATED, "{service}");
        addresses.push(service["spec"]["clusterIP"].as_str().unwrap().to_owned());
        ports.push(service["spec"]["ports"][0]["nodePort"].as_u64().unwrap());
    }

    ports.sort_unstable();
    assert_eq!(ports, [30000, 30001, 30002, 30003]);
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), 4);

    let (status, full) = transform("s9".into()).await;
    assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{full}");
    cluster.call("DELETE", &format!("{services}/s0"), None).await;
    assert_eq!(transform("s9".into()).await.0, StatusCode::CREATED, "a released port can be allocated again");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_without_rbac_permission_are_forbidden() {
    let cluster = Cluster::start().await;
    let bob = UserInfo { name: "bob".into(), groups: vec!["system:authenticated".into()], ..UserInfo::default() };
    let (status, denial) = cluster.call_as(&bob, "GET", CONFIG_MAPS, "", None).await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert_eq!(
        denial["message"],
        "configmaps is forbidden: User \"bob\" cannot list resource \"configmaps\" in API group \"\" in the namespace \"default\""
    );

    let request = Request::get(CONFIG_MAPS).header("Impersonate-User", "bob").body(Body::empty()).unwrap();
    assert_eq!(cluster.send(&admin(), request).await.status(), StatusCode::FORBIDDEN);
    let router = cluster.server.router();
    let anonymous = router.clone().oneshot(Request::get("/healthz").body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(anonymous.status(), StatusCode::OK);

    let anonymous = router.oneshot(Request::get(CONFIG_MAPS).body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(anonymous.status(), StatusCode::FORBIDDEN);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_names_differ_and_every_resource_can_be_listed() {
    let cluster = Cluster::start().await;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "g-"}});
    let (_, one) = cluster.call("POST", CONFIG_MAPS, Some(object.clone())).await;
    let (_, other) = cluster.call("POST", CONFIG_MAPS, Some(object)).await;
    assert_ne!(one["metadata"]["name"], other["metadata"]["name"]);

    for group in crate::resources::Table::builtin().groups().map(str::to_owned).collect::<Vec<_>>() {
        let table = crate::resources::Table::builtin();
        for version in table.versions(&group) {
            for resource in table.resources(&group, version).iter().filter(|resource| resource.is_stored()) {
                let root = if group.is_empty() { "/api".to_owned() } else { format!("/apis/{group}") };
                let (status, list) = cluster.call("GET", &format!("{root}/{version}/{}", resource.name), None).await;
                assert_eq!(status, StatusCode::OK, "{group} {}: {list}", resource.name);
                assert_eq!(list["kind"], resource.list_kind());
            }
        }
    }
    cluster.stop().await;
}

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Watches `path` and returns the first event that satisfies the predicate.
async fn until(cluster: &Cluster, path: &str, satisfied: impl Fn(&Value) -> bool) -> Value {
    let response = cluster.send(&admin(), Request::get(path).body(Body::empty()).unwrap()).await;
    let mut events = response.into_body().into_data_stream();
    let mut text = Vec::new();
    let wait = async {
        loop {
            text.extend_from_slice(&events.next().await.expect("the watch stays open").unwrap());
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                let event: Value = serde_json::from_slice(&line).unwrap();
                if satisfied(&event) {
                    return event;
                }
            }
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), wait).await.expect("the event arrives before the timeout")
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_resource_lifecycle_follows_crd() {
    let cluster = Cluster::start().await;
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "widgets.example.test"},
        "spec": {"group": "example.test", "scope": "Namespaced",
            "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
                "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}]}]},
    });
    let widgets = "/apis/example.test/v1/namespaces/default/widgets";
    assert_eq!(cluster.call("GET", widgets, None).await.0, StatusCode::NOT_FOUND);

    let (status, created) = cluster.call("POST", CRDS, Some(crd)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let established = |event: &Value| {
        let conditions = event.pointer("/object/status/conditions").and_then(Value::as_array);
        conditions.into_iter().flatten().any(|one| one["type"] == "Established" && one["status"] == "True")
    };
    until(&cluster, &format!("{CRDS}?watch=1"), established).await;

    // The resource table is updated after the condition, so poll until the resource is served.
    let widget =
        json!({"apiVersion": "example.test/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": {"size": 2}});
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
    let created = loop {
        let (status, created) = cluster.call("POST", widgets, Some(widget.clone())).await;
        if status == StatusCode::CREATED {
            break created;
        }
        assert!(tokio::time::Instant::now() < deadline, "{created}");
        tokio::task::yield_now().await;
    };
    assert_eq!((created["kind"].as_str(), created["metadata"]["generation"].as_i64()), (Some("Widget"), Some(1)));

    let (_, changed) = cluster.call("PATCH", &format!("{widgets}/w/status"), Some(json!({"status": {"a": 1}}))).await;
    assert_eq!((&changed["status"], &changed["metadata"]["generation"]), (&json!({"a": 1}), &json!(1)));
    let (_, changed) =
        cluster.call("PATCH", &format!("{widgets}/w"), Some(json!({"spec": {"size": 3}, "status": null}))).await;
    assert_eq!((&changed["status"], &changed["metadata"]["generation"]), (&json!({"a": 1}), &json!(2)));

    let (_, list) = cluster.call("GET", widgets, None).await;
    assert_eq!((list["kind"].as_str(), list["items"][0]["spec"]["size"].as_i64()), (Some("WidgetList"), Some(3)));
    assert_eq!((&list["items"][0]["kind"], &list["metadata"]["continue"]), (&json!("Widget"), &json!("")));

    let other = json!({"apiVersion": "example.test/v1", "kind": "Gadget", "metadata": {"name": "g"}});
    let (_, denial) = cluster.call("POST", widgets, Some(other)).await;
    assert_eq!(
        denial["message"],
        "Gadget.example.test \"g\" is invalid: kind: Invalid value: \"Gadget\": must be Widget"
    );

    let (_, discovered) = cluster.call("GET", "/apis/example.test/v1", None).await;
    assert_eq!(discovered["resources"][0]["name"], "widgets");
    let (_, terminating) = cluster.call("DELETE", &format!("{CRDS}/widgets.example.test"), None).await;
    assert!(terminating["metadata"]["deletionTimestamp"].is_string(), "{terminating}");

    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
    while cluster.call("GET", &format!("{CRDS}/widgets.example.test"), None).await.0 != StatusCode::NOT_FOUND {
        assert!(tokio::time::Instant::now() < deadline, "the CRD is deleted before the deadline");
        tokio::task::yield_now().await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_creates_do_not_exceed_quota() {
    let cluster = Arc::new(Cluster::start().await);
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"count/configmaps": "3"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}});
    cluster.call("POST", quotas, Some(quota)).await;
    let status = json!({"status": {"hard": hard, "used": {"count/configmaps": "0"}}});
    let (_, quota) = cluster.call("PATCH", &format!("{quotas}/q/status"), Some(status)).await;
    assert_eq!(quota["status"]["used"]["count/configmaps"], "0", "{quota}");

    let transform = |number: usize| {
        let cluster = cluster.clone();
        async move { cluster.call("POST", CONFIG_MAPS, Some(config_map(&format!("c{number}")))).await }
    };
    let results = futures::future::join_all((0..8).map(transform)).await;
    let created = results.iter().filter(|(status, _)| *status == StatusCode::CREATED).count();
    assert_eq!(created, 3, "{results:?}");

    let (_, quota) = cluster.call("GET", &format!("{quotas}/q"), None).await;
    assert_eq!(quota["status"]["used"]["count/configmaps"], "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_protobuf_body() {
    let cluster = Cluster::start().await;
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, u8::try_from(bytes.len()).unwrap()][..], bytes].concat();
    let meta = [field(1, b"v1"), field(2, b"ConfigMap")].concat();

    // Go clients also encode empty fields.
    let metadata = [field(1, b"p"), field(3, b""), field(8, b"")].concat();
    let object = [field(1, &metadata), field(2, &[field(1, b"k"), field(2, b"v")].concat())].concat();
    let body = [b"k8s\0".to_vec(), field(1, &meta), field(2, &object)].concat();
    let media = "application/vnd.kubernetes.protobuf";
    let (status, created) = cluster.call_as(&admin(), "POST", CONFIG_MAPS, media, Some(body)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    assert_eq!(created["data"], json!({"k": "v"}));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rbac_escalation_is_forbidden() {
    let cluster = Cluster::start().await;
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let role = |name: &str, resource: &str| {
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": name},
            "rules": [{"apiGroups": ["rbac.authorization.k8s.io"], "resources": [resource], "verbs": ["create"]}]})
    };
    cluster.call("POST", roles, Some(role("maker", "roles"))).await;

    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "b"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "maker"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}]});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    let (status, bound) = cluster.call("POST", bindings, Some(binding)).await;
    assert_eq!(status, StatusCode::CREATED, "{bound}");

    let bob = UserInfo { name: "bob".into(), groups: vec!["system:authenticated".into()], ..UserInfo::default() };
    for (resource, want) in [("roles", StatusCode::CREATED), ("rolebindings", StatusCode::FORBIDDEN)] {
        let body = Some(role(resource, resource).to_string().into_bytes());
        let (status, reply) = cluster.call_as(&bob, "POST", roles, "application/json", body).await;
        assert_eq!(status, want, "{reply}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_proxy_forwards_to_endpoint() {
    let cluster = Cluster::start().await;
    let listener = tokio::net::TcpListener::bind("127.64.0.9:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
                let method = request.method().clone();
                let uri = request.uri().clone();
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let echo =
                    json!({"method": method.as_str(), "uri": uri.to_string(), "body": String::from_utf8_lossy(&body)});
                Ok::<_, std::convert::Infallible>(http::Response::new(Body::from(echo.to_string())))
            });
            let connection = hyper::server::conn::http1::Builder::new();
            let _ = connection.serve_connection(hyper_util::rt::TokioIo::new(stream), service).await;
        }
    });

    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"ports": [{"name": "web", "port": 80}]}});
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
        "endpoints": [{"addresses": ["127.64.0.9"], "conditions": {"ready": true}}], "ports": [{"name": "web", "port": port}]});
    let (status, created) = cluster.call("POST", "/api/v1/namespaces/default/services", Some(service)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let proxy_path = "/api/v1/namespaces/default/services/s:web/proxy/a/b?c=d";
    let (status, none) = cluster.call("GET", proxy_path, None).await;
    assert_eq!(
        (status, none["message"].as_str()),
        (StatusCode::SERVICE_UNAVAILABLE, Some("no endpoints available for service \"s\""))
    );

    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let (status, created) = cluster.call("POST", slices, Some(slice)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let (status, reply) = cluster.call_as(&admin(), "PUT", proxy_path, "text/plain", Some(b"hello".to_vec())).await;
    assert_eq!((status, &reply), (StatusCode::OK, &json!({"method": "PUT", "uri": "/a/b?c=d", "body": "hello"})));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_revision_returns_expired() {
    let cluster = Cluster::start().await;
    let mut last = String::new();
    for name in ["a", "b", "c"] {
        let (_, created) = cluster.call("POST", CONFIG_MAPS, Some(config_map(name))).await;
        created["metadata"]["resourceVersion"].as_str().unwrap().clone_into(&mut last);
    }

    let (_, first) = cluster.call("GET", &format!("{CONFIG_MAPS}?limit=1"), None).await;
    let token = first["metadata"]["continue"].as_str().unwrap().to_owned();
    cluster.call("POST", CONFIG_MAPS, Some(config_map("d"))).await;
    let store = cluster.server.cacher().store().clone();
    store.compact(store.revision()).await.unwrap();
    let exact = format!("{CONFIG_MAPS}?resourceVersion={last}&resourceVersionMatch=Exact");
    let (status, expired) = cluster.call("GET", &exact, None).await;
    assert_eq!((status, expired["reason"].as_str()), (StatusCode::GONE, Some("Expired")), "{expired}");
    assert_eq!(expired["message"], "The resourceVersion for the provided list is too old.");

    let (status, expired) = cluster.call("GET", &format!("{CONFIG_MAPS}?limit=1&continue={token}"), None).await;
    assert_eq!(status, StatusCode::GONE, "{expired}");

    // The replacement token resumes from the same key at the latest revision.
    let token = expired["metadata"]["continue"].as_str().expect("the 410 has a continue token");
    let (status, rest) = cluster.call("GET", &format!("{CONFIG_MAPS}?continue={token}"), None).await;
    let names: Vec<&str> =
        rest["items"].as_array().unwrap().iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
    assert_eq!((status, names), (StatusCode::OK, vec!["b", "c", "d"]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admission_policies_mutate_and_deny_bound_resources() {
    let cluster = Cluster::start().await;
    let group = "/apis/admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["configmaps"]});
    let constraints = json!({"resourceRules": [rule], "excludeResourceRules": [{"apiGroups": [""], "apiVersions": ["v1"],
        "operations": ["*"], "resources": ["configmaps"], "resourceNames": ["limits"]}]});
    let object = |kind: &str, spec: Value| json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "p"}, "spec": spec});
    let policy = object(
        "ValidatingAdmissionPolicy",
        json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "matchConstraints": constraints,
            "matchConditions": [{"name": "not-free", "expression": "object.metadata.name != 'free'"}],
            "variables": [{"name": "most", "expression": "int(params.data.most)"}, {"name": "size", "expression": "has(object.data) ? size(object.data) : 0"}],
            "validations": [
                {"expression": "variables.size <= variables.most", "messageExpression": "'at most ' + string(variables.most)"},
                {"expression": "request.userInfo.username != ''", "reason": "Forbidden"},
                {"expression": "!has(object.data) || object.data.a != 'secret'", "message": "no secrets", "reason": "Forbidden"},
                {"expression": "!has(object.data) || authorizer.requestResource.check(object.data.a).allowed()"}]}),
    );

    let binding = object(
        "ValidatingAdmissionPolicyBinding",
        json!({"policyName": "p", "validationActions": ["Deny"], "paramRef": {"name": "limits", "parameterNotFoundAction": "Deny"},
            "matchResources": {"objectSelector": {"matchExpressions": [{"key": "loose", "operator": "DoesNotExist"}]}}}),
    );

    let mutating = object(
        "MutatingAdmissionPolicy",
        json!({"matchConstraints": constraints, "reinvocationPolicy": "Never", "mutations": [
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{metadata: Object.metadata{labels: {'by': 'policy'}}}"}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: object.metadata.labels.by}]"}}]}),
    );

    let bound = object("MutatingAdmissionPolicyBinding", json!({"policyName": "p"}));
    for (resource, body) in [
        ("validatingadmissionpolicies", policy),
        ("validatingadmissionpolicybindings", binding),
        ("mutatingadmissionpolicies", mutating),
        ("mutatingadmissionpolicybindings", bound),
    ] {
        let (status, created) = cluster.call("POST", &format!("{group}/{resource}"), Some(body)).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
    }

    let map = |name: &str, data: Value, labels: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}, "data": data});
    let denied = |msg: &str| {
        format!("configmaps \"x\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'p' denied request: {msg}")
    };
    let (status, denial) = cluster.call("POST", CONFIG_MAPS, Some(map("x", json!({}), json!({})))).await;
    let msg = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    assert_eq!((status.as_u16(), denial["message"].as_str()), (422, Some(denied(msg).as_str())));

    let (status, created) =
        cluster.call("POST", CONFIG_MAPS, Some(map("limits", json!({"most": "1"}), json!({})))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let authorizer = "!has(object.data) || authorizer.requestResource.check(object.data.a).allowed()";
    for (data, code, reason, msg) in [
        (json!({"a": "get", "b": "2"}), 422, "Invalid", "at most 1".to_owned()),
        (json!({"a": "secret"}), 403, "Forbidden", "no secrets".to_owned()),
        (
            json!({"b": "1"}),
            422,
            "Invalid",
            "expression '!has(object.data) || object.data.a != 'secret'' resulted in error: no such key: a".to_owned(),
        ),
    ] {
        let (status, denial) = cluster.call("POST", CONFIG_MAPS, Some(map("x", data, json!({})))).await;
        assert_eq!((status.as_u16(), denial["reason"].as_str()), (code, Some(reason)), "{denial}");
        assert_eq!(denial["message"], denied(&msg));
        assert_eq!(denial["details"]["causes"][0]["message"], denied(&msg)["configmaps \"x\" is forbidden: ".len()..]);
    }

    let bob = UserInfo { name: "bob".into(), groups: vec!["system:authenticated".into()], ..UserInfo::default() };
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create", "get"]}]});
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "r"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}]});
    for (resource, body) in [("roles", role), ("rolebindings", binding)] {
        let path = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/default/{resource}");
        cluster.call("POST", &path, Some(body)).await;
    }

    for (verb, want) in [("delete", 422), ("get", 201)] {
        let body = Some(map("x", json!({"a": verb}), json!({})).to_string().into_bytes());
        let (status, reply) = cluster.call_as(&bob, "POST", CONFIG_MAPS, "application/json", body).await;
        assert_eq!(status.as_u16(), want, "{reply}");
        if want == 422 {
            assert_eq!(reply["message"], denied(&format!("failed expression: {authorizer}")));
        } else {
            assert_eq!(reply["metadata"]["labels"], json!({"by": "policy", "a/b": "policy"}));
        }
    }

    for (name, labels) in [("free", json!({})), ("y", json!({"loose": "yes"}))] {
        let (status, created) = cluster.call("POST", CONFIG_MAPS, Some(map(name, json!({"b": "1"}), labels))).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
    }
    cluster.stop().await;
}
