//! The CRD controller, including its recovery from failed writes.

use storage::AlarmKind;

use super::*;
use crate::{keys, registry::commit::Mutation};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEADLINE: Duration = Duration::from_secs(60);

impl Cluster {
    async fn create_crd(&self, plural: &str, kind: &str) {
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.example.test")},
            "spec": {"group": "example.test", "scope": "Cluster", "names": {"plural": plural, "kind": kind}, "versions": [version]}});
        let (status, created) = self.call("POST", CRDS, Some(crd)).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
    }

    /// Waits until the CRD's `Established` condition has the given status.
    async fn wait_for_established(&self, plural: &str, status: &str) {
        let path = format!("{CRDS}/{plural}.example.test");
        let has_status = |crd: Value| {
            let mut conditions = crd["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| condition["type"] == "Established" && condition["status"] == status)
        };
        let waiting = async {
            while !has_status(self.call("GET", &path, None).await.1) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(DEADLINE, waiting).await.expect("the condition is set before the deadline");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn established_crd_is_immediately_discoverable() {
    let cluster = Cluster::start().await;
    for number in 0..20 {
        let plural = format!("things{number}");
        cluster.create_crd(&plural, &format!("Thing{number}")).await;
        cluster.wait_for_established(&plural, "True").await;
        let (_, discovery) = cluster.call("GET", "/apis/example.test/v1", None).await;
        assert_eq!(discovery["resources"].as_array().map(Vec::len), Some(number + 1), "{discovery}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_crd_status_update_is_retried() {
    let cluster = Cluster::start().await;
    for (plural, established) in [("firsts", "True"), ("seconds", "False")] {
        cluster.create_crd(plural, "Same").await;
        cluster.wait_for_established(plural, established).await;
    }

    let full = Alarm { member: Alarm::CLUSTER, kind: AlarmKind::NoSpace };
    cluster.store.set_alarm(full, true).await.unwrap();
    let mut first = Mutation::default();
    first.delete(keys::full("apiextensions.k8s.io", "customresourcedefinitions", "", "firsts.example.test"));
    first.commit(&(Arc::new(cluster.store.clone()) as _)).await.unwrap();

    // The kind is now free. The controller's failed status write is not observable, so give it time.
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.store.set_alarm(full, false).await.unwrap();
    cluster.wait_for_established("seconds", "True").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_several_concurrent_crds_gets_a_kind() {
    let cluster = Cluster::start().await;
    let plurals = ["as", "bs", "cs", "ds", "es", "fs", "gs", "hs"];
    futures::future::join_all(plurals.map(|plural| cluster.create_crd(plural, "Same"))).await;

    for plural in plurals {
        let watch = format!("{CRDS}?watch=true&fieldSelector=metadata.name={plural}.example.test");
        until(&cluster, &watch, |event| event["object"]["status"]["conditions"].is_array()).await;
    }

    let (_, crds) = cluster.call("GET", CRDS, None).await;
    let accepted =
        crds["items"].as_array().unwrap().iter().filter(|crd| crd["status"]["acceptedNames"]["kind"] == "Same");
    assert_eq!(accepted.count(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn schema_is_not_compiled_before_the_first_custom_resource() {
    let cluster = Cluster::start().await;
    cluster.create_crd("things", "Thing").await;
    cluster.wait_for_established("things", "True").await;
    let things = "/apis/example.test/v1/things";
    for path in [things, "/apis/example.test/v1", "/openapi/v3", "/openapi/v3/apis/example.test/v1"] {
        assert_eq!(cluster.call("GET", path, None).await.0, StatusCode::OK, "{path}");
    }
    assert!(cluster.server.core.crds.schemas.is_empty());

    let thing = json!({"apiVersion": "example.test/v1", "kind": "Thing", "metadata": {"name": "a"}, "unknown": 1});
    let (status, created) = cluster.call("POST", things, Some(thing)).await;
    assert_eq!((status, created.get("unknown")), (StatusCode::CREATED, None));
    assert!(!cluster.server.core.crds.schemas.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_crd_removes_only_its_metric_series() {
    let cluster = Cluster::start().await;
    for (plural, kind) in [("things", "Thing"), ("others", "Other")] {
        cluster.create_crd(plural, kind).await;
        cluster.wait_for_established(plural, "True").await;
        let object = json!({"apiVersion": "example.test/v1", "kind": kind, "metadata": {"name": "a"}});
        let (status, _) = cluster.call("POST", &format!("/apis/example.test/v1/{plural}"), Some(object)).await;
        assert_eq!(status, StatusCode::CREATED);
    }
    let families = async |plural: &str| {
        let (_, metrics) = cluster.call("GET", "/metrics", None).await;
        let label = format!("resource=\"{plural}");
        ["apiserver_request_total", "apiserver_storage_objects", "etcd_request_duration_seconds"].map(|family| {
            metrics.as_str().unwrap().lines().any(|line| line.starts_with(family) && line.contains(&label))
        })
    };
    assert_eq!(families("things").await, [true; 3]);

    cluster.call("DELETE", &format!("{CRDS}/things.example.test"), None).await;

    let removed = async {
        while families("things").await != [false; 3] {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, removed).await.expect("the series are removed before the deadline");
    assert_eq!(families("others").await, [true; 3]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openapi_etag_changes_with_the_crds() {
    let cluster = Cluster::start().await;
    let get = async |etag: &str| {
        let request = Request::get("/openapi/v2").header(header::IF_NONE_MATCH, etag).body(Body::empty()).unwrap();
        let response = cluster.send(&admin(), request).await;
        (response.status(), response.headers()[header::ETAG].to_str().unwrap().to_owned())
    };
    let (_, etag) = get("none").await;
    assert_eq!(get(&etag).await.0, StatusCode::NOT_MODIFIED);

    cluster.create_crd("things", "Thing").await;
    cluster.wait_for_established("things", "True").await;
    assert_eq!(get(&etag).await.0, StatusCode::OK);
    cluster.stop().await;
}
