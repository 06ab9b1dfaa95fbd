//! The objects that a node may read.

use crate::cluster::Cluster;

const OBJECTS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: own}
spec:
  nodeName: a
  containers: [{name: c, image: i}]
  volumes:
  - {name: claim, persistentVolumeClaim: {claimName: data}}
  - {name: inline, csi: {driver: d.example.test, nodePublishSecretRef: {name: inline}}}
  - {name: azure, azureFile: {secretName: azure, shareName: s}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: own}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  claimRef: {namespace: default, name: data}
  csi:
    driver: d.example.test
    volumeHandle: h
    nodeStageSecretRef: {namespace: default, name: stage}
    controllerPublishSecretRef: {namespace: default, name: controller}
---
apiVersion: v1
kind: Node
metadata: {name: a}
";

#[test]
fn node_reads_only_the_objects_of_its_own_pods() {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    cluster.apply(OBJECTS);
    let is_forbidden = |node: &str, path: &str| {
        let (user, path) = (format!("--as=system:node:{node}"), format!("/api/v1/{path}"));
        let output = cluster.try_kubectl(&[&user, "--as-group=system:nodes", "get", "--raw", &path]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || stderr.contains("(NotFound)") || stderr.contains("(Forbidden)"), "{stderr}");
        stderr.contains("(Forbidden)")
    };

    for path in [
        "pods?fieldSelector=spec.nodeName%3Da",
        "namespaces/default/pods/own",
        "persistentvolumes/own",
        "namespaces/default/serviceaccounts/default",
        "namespaces/default/secrets/inline",
        "namespaces/default/secrets/azure",
        "namespaces/default/secrets/stage",
    ] {
        assert!(!is_forbidden("a", path) && is_forbidden("b", path), "{path}");
    }
    for path in ["pods", "persistentvolumes", "namespaces/default/secrets/controller"] {
        assert!(is_forbidden("a", path), "{path}");
    }

    cluster.kubectl(&["delete", "pod", "own", "--force"]);
    cluster.poll(|| is_forbidden("a", "persistentvolumes/own").then_some(()).ok_or("still allowed".to_owned()));
}
