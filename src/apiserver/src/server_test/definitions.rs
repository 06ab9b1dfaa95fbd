//! Definitions of custom resources come to be served, whatever happens meanwhile.

use storage::AlarmKind;

use super::*;
use crate::{keys, registry::commit::Mutation};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEADLINE: Duration = Duration::from_secs(60);

impl Cluster {
    async fn define(&self, plural: &str, kind: &str) {
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.example.test")},
            "spec": {"group": "example.test", "scope": "Cluster", "names": {"plural": plural, "kind": kind}, "versions": [version]}});
        let (status, made) = self.call("POST", DEFINITIONS, Some(definition)).await;
        assert_eq!(status, StatusCode::CREATED, "{made}");
    }

    /// Returns as soon as the condition `Established` of a definition has that status.
    async fn until_established(&self, plural: &str, status: &str) {
        let path = format!("{DEFINITIONS}/{plural}.example.test");
        let says_so = |definition: Value| {
            let mut conditions = definition["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| condition["type"] == "Established" && condition["status"] == status)
        };
        let waiting = async {
            while !says_so(self.call("GET", &path, None).await.1) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(DEADLINE, waiting).await.expect("it comes to that");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_said_to_be_established_is_discovered() {
    let cluster = Cluster::start().await;
    for number in 0..20 {
        let plural = format!("things{number}");
        cluster.define(&plural, &format!("Thing{number}")).await;
        cluster.until_established(&plural, "True").await;
        let (_, found) = cluster.call("GET", "/apis/example.test/v1", None).await;
        assert_eq!(found["resources"].as_array().map(Vec::len), Some(number + 1), "{found}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_that_the_store_did_not_take_is_written_later() {
    let cluster = Cluster::start().await;
    for (plural, established) in [("firsts", "True"), ("seconds", "False")] {
        cluster.define(plural, "Same").await;
        cluster.until_established(plural, established).await;
    }
    let full = Alarm { member: Alarm::CLUSTER, kind: AlarmKind::NoSpace };
    cluster.store.set_alarm(full, true).await.unwrap();
    let mut first = Mutation::default();
    first.delete(keys::full("apiextensions.k8s.io", "customresourcedefinitions", "", "firsts.example.test"));
    first.commit(&(Arc::new(cluster.store.clone()) as _)).await.unwrap();
    // The kind is free now. That the controller has tried to say so, nobody tells.
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.store.set_alarm(full, false).await.unwrap();
    cluster.until_established("seconds", "True").await;
    cluster.stop().await;
}
