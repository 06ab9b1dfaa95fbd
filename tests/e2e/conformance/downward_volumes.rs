//! Downward API volumes, plain and projected.

use super::{
    check_pod::{CheckPod, check},
    checklist::Checklist,
};
use crate::linux;

/// The items of every volume. Container `c0` has resource limits and `c1` has none.
const ITEMS: &str = "items: [\
{path: name, fieldRef: {fieldPath: metadata.name}}, {path: strict, mode: 256, fieldRef: {fieldPath: metadata.name}}, \
{path: labels, fieldRef: {fieldPath: metadata.labels}}, {path: notes, fieldRef: {fieldPath: metadata.annotations}}, \
{path: cpu-limit, resourceFieldRef: {containerName: c0, resource: limits.cpu}}, \
{path: cpu-request, resourceFieldRef: {containerName: c0, resource: requests.cpu}}, \
{path: memory-limit, resourceFieldRef: {containerName: c0, resource: limits.memory}}, \
{path: memory-request, resourceFieldRef: {containerName: c0, resource: requests.memory}}, \
{path: cpu-default, resourceFieldRef: {containerName: c1, resource: limits.cpu}}, \
{path: memory-default, resourceFieldRef: {containerName: c1, resource: limits.memory, divisor: 1Ki}}]";

#[test]
fn pod_fields_are_projected_and_updated() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("downward_volumes::pod_fields_are_projected_and_updated");
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {word: from-map}}");
    cluster.kubectl(&["create", "secret", "generic", "keys", "--from-literal=key=from-secret"]);
    let [cpu, memory] =
        ["cpu", "memory"].map(|kind| cluster.field("node/node", &format!(".status.allocatable.{kind}")));

    let spec = format!(
        "volumes: [{{name: own, downwardAPI: {{{ITEMS}}}}}, {{name: own-strict, downwardAPI: {{{ITEMS}, defaultMode: 256}}}}, \
         {{name: projected, projected: {{sources: [{{downwardAPI: {{{ITEMS}}}}}]}}}}, \
         {{name: projected-strict, projected: {{defaultMode: 256, sources: [{{downwardAPI: {{{ITEMS}}}}}]}}}}, \
         {{name: all, projected: {{sources: [{{downwardAPI: {{{ITEMS}}}}}, {{configMap: {{name: settings}}}}, \
         {{secret: {{name: keys}}}}]}}}}]"
    );

    let mounts = ["own", "own-strict", "projected", "projected-strict", "all"];
    let mounts = mounts.map(|name| format!("{{name: {name}, mountPath: /{name}}}")).join(", ");
    let fields = format!(
        "volumeMounts: [{mounts}], resources: {{requests: {{cpu: 250m, memory: 32Mi}}, limits: {{cpu: 1250m, memory: 64Mi}}}}"
    );
    let (mut initial, mut updates) = (Vec::new(), Vec::new());
    for (source, volume) in [("Downward API volume", "own"), ("Projected downwardAPI", "projected")] {
        let default = |kind: &str| {
            format!("{source} should provide node allocatable ({kind}) as default {kind} limit if the limit is not set")
        };
        initial.extend([
            check(
                format!("{source} should provide podname only"),
                format!("file /{volume}/name"),
                "{.metadata.name} 644",
            ),
            check(
                format!("{source} should set DefaultMode on files"),
                format!("file /{volume}-strict/name"),
                "{.metadata.name} 400",
            ),
            check(
                format!("{source} should set mode on item file"),
                format!("file /{volume}/strict"),
                "{.metadata.name} 400",
            ),
            check(format!("{source} should provide container's cpu limit"), format!("cat /{volume}/cpu-limit"), "2"),
            check(
                format!("{source} should provide container's cpu request"),
                format!("cat /{volume}/cpu-request"),
                "1",
            ),
            check(
                format!("{source} should provide container's memory limit"),
                format!("cat /{volume}/memory-limit"),
                "67108864",
            ),
            check(
                format!("{source} should provide container's memory request"),
                format!("cat /{volume}/memory-request"),
                "33554432",
            ),
            check(default("cpu"), format!("cat /{volume}/cpu-default"), &cpu),
            check(default("memory"), format!("cat /{volume}/memory-default"), memory.trim_end_matches("Ki")),
        ]);

        let change = |file: &str, text: &str| format!("until grep ^{text} /{volume}/{file}; do sleep 0.1; done");
        updates.extend([
            check(
                format!("{source} should update labels on modification"),
                change("labels", "color"),
                r#"color="green""#,
            ),
            check(
                format!("{source} should update annotations on modification"),
                change("notes", "builder"),
                r#"builder="alice""#,
            ),
        ]);
    }

    initial.push(check(
        "Projected combined should project all components that make up the projection API",
        "cat /all/name; echo; cat /all/word; echo; cat /all/key",
        "{.metadata.name} from-map from-secret",
    ));

    let pod =
        CheckPod::new("own", spec).container(fields, initial).container(format!("volumeMounts: [{mounts}]"), updates);
    pod.start(&cluster, &image);
    cluster.wait_for("jsonpath={.status.phase}=Running", "pod/own");
    cluster.kubectl(&["label", "pod/own", "color=green"]);
    cluster.kubectl(&["annotate", "pod/own", "builder=alice"]);
    pod.verify(&cluster, &mut checklist);
    checklist.finish();
}
