//! The `Dangling` condition of FlowSchemas.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn dangling_condition_tracks_priority_level() {
    let cluster = Cluster::start().await;
    let group = "/apis/flowcontrol.apiserver.k8s.io/v1";
    let (schemas, levels) = (format!("{group}/flowschemas"), format!("{group}/prioritylevelconfigurations"));
    let object = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let spec = json!({"matchingPrecedence": 9000, "priorityLevelConfiguration": {"name": "late"}});
    let (status, created) = cluster.call("POST", &schemas, Some(object("FlowSchema", "s", spec))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let wait_for_dangling = async |expected: &str| {
        loop {
            let (_, schema) = cluster.call("GET", &format!("{schemas}/s"), None).await;
            let condition = schema["status"]["conditions"][0].clone();
            if condition["type"] == "Dangling" && condition["status"] == expected {
                return condition["message"].as_str().unwrap_or_default().to_owned();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let missing =
        tokio::time::timeout(Duration::from_secs(30), wait_for_dangling("True")).await.expect("Dangling becomes True");
    let prefix = "This FlowSchema references the PriorityLevelConfiguration object named \"late\"";
    assert_eq!(missing, format!("{prefix} but there is no such object"));

    let level = object("PriorityLevelConfiguration", "late", json!({"type": "Exempt"}));
    let (status, created) = cluster.call("POST", &levels, Some(level)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let found = tokio::time::timeout(Duration::from_secs(30), wait_for_dangling("False"))
        .await
        .expect("Dangling becomes False");
    assert_eq!(found, format!("{prefix} and it exists"));
    cluster.stop().await;
}
