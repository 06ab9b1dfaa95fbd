//! Workloads that promise at most one instance. They have the default tolerations, so only their kind keeps them from being
//! replaced early.

use http::Method;
use serde_json::{Value, json};

use super::manifests::{HELLO_IMAGE, REGISTRY, greeting_env};
use crate::cluster::Cluster;

const LABEL: &str = "singleton";
/// They outlive a replaced Pod, which is deleted when its node returns.
pub const REPLACEMENT_EVENTS: &str = "/api/v1/namespaces/default/events?fieldSelector=reason%3DEarlyReplacement";

/// Creates a StatefulSet, a Job, a `Recreate` Deployment and a Deployment with a PVC.
pub async fn deploy(cluster: &Cluster) -> Result<(), String> {
    let mut job = workload("job");
    job["spec"]["manualSelector"] = true.into();
    job["spec"]["template"]["spec"]["restartPolicy"] = "OnFailure".into();
    job["spec"]["backoffLimit"] = i32::MAX.into();
    let mut recreate = workload("recreate");
    recreate["spec"]["strategy"] = json!({"type": "Recreate"});
    let mut volume = workload("volume");
    volume["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let claim = json!({
        "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });

    for (api, resource, object) in [
        ("api/v1", "persistentvolumeclaims", claim),
        ("apis/batch/v1", "jobs", job),
        ("apis/apps/v1", "statefulsets", workload("stateful")),
        ("apis/apps/v1", "deployments", recreate),
        ("apis/apps/v1", "deployments", volume),
    ] {
        cluster.request(0, Method::POST, &format!("/{api}/namespaces/default/{resource}"), Some(&object)).await?;
    }
    Ok(())
}

/// Checks that no Pod was replaced early, and that no singleton has two active Pods.
pub fn check(pods: &Value, replacement_events: &Value) -> Result<(), String> {
    if let Some(event) = replacement_events["items"].get(0) {
        return Err(format!("Pod {} was replaced early", event["involvedObject"]["name"]));
    }

    let is_active = |pod: &&Value| {
        pod["metadata"]["deletionTimestamp"].is_null()
            && matches!(pod["status"]["phase"].as_str(), Some("Pending" | "Running"))
    };
    let active = pods["items"].as_array().into_iter().flatten().filter(is_active);
    let mut names: Vec<_> = active.filter_map(|pod| pod["metadata"]["labels"][LABEL].as_str()).collect();
    names.sort_unstable();
    names.windows(2).find(|pair| pair[0] == pair[1]).map_or(Ok(()), |pair| Err(format!("{} has two Pods", pair[0])))
}

fn workload(name: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {LABEL: name}}, "template": {
            "metadata": {"labels": {LABEL: name}},
            "spec": {"containers": [{"name": name, "image": format!("{REGISTRY}/{HELLO_IMAGE}"), "env": greeting_env(name)}]},
        }},
    })
}
