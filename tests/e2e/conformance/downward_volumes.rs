//! Volumes of what a Pod knows about itself, by themselves and projected.

use super::{
    asked::{Asked, ask},
    list::Rows,
};
use crate::linux;

/// What is in each volume. The first container has limits, the second has none.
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
fn a_pods_own_fields_are_files_that_follow_them() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("downward_volumes::a_pods_own_fields_are_files_that_follow_them");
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
    let (mut known, mut changes) = (Vec::new(), Vec::new());
    for (source, folder) in [("Downward API volume", "own"), ("Projected downwardAPI", "projected")] {
        let default = |kind: &str| {
            format!("{source} should provide node allocatable ({kind}) as default {kind} limit if the limit is not set")
        };
        known.extend([
            ask(
                format!("{source} should provide podname only"),
                format!("file /{folder}/name"),
                "{.metadata.name} 644",
            ),
            ask(
                format!("{source} should set DefaultMode on files"),
                format!("file /{folder}-strict/name"),
                "{.metadata.name} 400",
            ),
            ask(
                format!("{source} should set mode on item file"),
                format!("file /{folder}/strict"),
                "{.metadata.name} 400",
            ),
            ask(format!("{source} should provide container's cpu limit"), format!("cat /{folder}/cpu-limit"), "2"),
            ask(format!("{source} should provide container's cpu request"), format!("cat /{folder}/cpu-request"), "1"),
            ask(
                format!("{source} should provide container's memory limit"),
                format!("cat /{folder}/memory-limit"),
                "67108864",
            ),
            ask(
                format!("{source} should provide container's memory request"),
                format!("cat /{folder}/memory-request"),
                "33554432",
            ),
            ask(default("cpu"), format!("cat /{folder}/cpu-default"), &cpu),
            ask(default("memory"), format!("cat /{folder}/memory-default"), memory.trim_end_matches("Ki")),
        ]);
        let change = |file: &str, text: &str| format!("until grep ^{text} /{folder}/{file}; do sleep 0.1; done");
        changes.extend([
            ask(
                format!("{source} should update labels on modification"),
                change("labels", "color"),
                r#"color="green""#,
            ),
            ask(
                format!("{source} should update annotations on modification"),
                change("notes", "builder"),
                r#"builder="somebody""#,
            ),
        ]);
    }
    known.push(ask(
        "Projected combined should project all components that make up the projection API",
        "cat /all/name; echo; cat /all/word; echo; cat /all/key",
        "{.metadata.name} from-map from-secret",
    ));
    let pod = Asked::new("own", spec).container(fields, known).container(format!("volumeMounts: [{mounts}]"), changes);
    pod.start(&cluster, &image);
    cluster.wait_for("jsonpath={.status.phase}=Running", "pod/own");
    cluster.kubectl(&["label", "pod/own", "color=green"]);
    cluster.kubectl(&["annotate", "pod/own", "builder=somebody"]);
    pod.hear(&cluster, &mut rows);
    rows.end();
}
