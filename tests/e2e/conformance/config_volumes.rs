//! ConfigMap and Secret volumes, plain and projected.

use super::{
    check_pod::{CheckPod, check},
    checklist::Checklist,
};
use crate::{cluster::Cluster, linux};

/// Renders a volume source from its `items` and `defaultMode` YAML fragments.
type Volume = fn(&str, &str) -> String;

/// Per source: upstream test name prefix, volume name prefix, renderer, and the upstream spelling of "mode".
const SOURCES: [(&str, &str, Volume, &str); 4] = [
    ("ConfigMap", "map", |items, mode| format!("configMap: {{name: settings{items}{mode}}}"), "mode"),
    ("Secrets", "secret", |items, mode| format!("secret: {{secretName: settings{items}{mode}}}"), "Mode"),
    (
        "Projected configMap",
        "projected-map",
        |items, mode| format!("projected: {{sources: [{{configMap: {{name: settings{items}}}}}]{mode}}}"),
        "mode",
    ),
    (
        "Projected secret",
        "projected-secret",
        |items, mode| format!("projected: {{sources: [{{secret: {{name: settings{items}}}}}]{mode}}}"),
        "Mode",
    ),
];

/// Volumes created for each source: name suffix, `items` and `defaultMode`. 256 is 0400.
const VARIANTS: [(&str, &str, &str); 4] = [
    ("plain", "", ""),
    ("strict", "", ", defaultMode: 256"),
    ("mapped", ", items: [{key: data-2, path: path/to/data-2}]", ""),
    ("item", ", items: [{key: data-2, path: path/to/data-2, mode: 256}]", ""),
];

const OBJECTS: &str = "\
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {data-1: value-1, data-2: value-2}}
---
{apiVersion: v1, kind: Secret, metadata: {name: settings}, stringData: {data-1: value-1, data-2: value-2}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: elsewhere}}
---
{apiVersion: v1, kind: Secret, metadata: {name: settings, namespace: elsewhere}, stringData: {data-1: another}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: binary}, data: {text: words}, binaryData: {bytes: 3sr+utD+/w==}}
";

/// Returns the `volumes` and `volumeMounts` fields that mount each volume at `/NAME`.
fn volume_fields(volumes: &[(String, String)]) -> (String, String) {
    let list = |item: fn(&(String, String)) -> String| volumes.iter().map(item).collect::<Vec<_>>().join(", ");
    (
        format!("volumes: [{}]", list(|(name, source)| format!("{{name: {name}, {source}}}"))),
        format!("volumeMounts: [{}]", list(|(name, _)| format!("{{name: {name}, mountPath: /{name}}}"))),
    )
}

#[test]
fn files_have_expected_content_path_and_mode() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("config_volumes::files_have_expected_content_path_and_mode");
    cluster.apply(OBJECTS);

    let mut volumes = Vec::new();
    let mut checks = Vec::new();
    let mut non_root_checks = Vec::new();
    for (source, prefix, volume, mode) in SOURCES {
        for (variant, items, mode) in VARIANTS {
            volumes.push((format!("{prefix}-{variant}"), volume(items, mode)));
        }

        let from = format!("{source} should be consumable from pods in volume");
        let pod = if mode == "mode" { "the same pod" } else { "a pod" };
        checks.extend([
            check(&from, format!("file /{prefix}-plain/data-1"), "value-1 644"),
            check(format!("{from} with defaultMode set"), format!("file /{prefix}-strict/data-1"), "value-1 400"),
            check(format!("{from} with mappings"), format!("file /{prefix}-mapped/path/to/data-2"), "value-2 644"),
            check(
                format!("{from} with mappings and Item {mode} set"),
                format!("file /{prefix}-item/path/to/data-2"),
                "value-2 400",
            ),
            check(
                format!("{source} should be consumable in multiple volumes in {pod}"),
                format!("cat /{prefix}-plain/data-1 /{prefix}-strict/data-1"),
                "value-1value-1",
            ),
        ]);

        if mode == "mode" {
            non_root_checks.extend([
                check(format!("{from} as non-root"), format!("id -u; file /{prefix}-plain/data-1"), "1000 value-1 644"),
                check(
                    format!("{from} with mappings as non-root"),
                    format!("id -u; file /{prefix}-mapped/path/to/data-2"),
                    "1000 value-2 644",
                ),
            ]);
        }
    }

    volumes.push(("binary".to_owned(), "configMap: {name: binary}".to_owned()));
    volumes.push(("image".to_owned(), format!("image: {{reference: '{image}', pullPolicy: Always}}")));

    let namespaces = "Secrets should be able to mount in a volume regardless of a different secret existing with same name \
                      in different namespace";
    checks.extend([
        check(
            "ConfigMap binary data should be reflected in volume",
            "cat /binary/text; echo; xxd -p /binary/bytes",
            "words decafebad0feff",
        ),
        check(namespaces, "file /secret-plain/data-1", "value-1 644"),
        check(
            "ImageVolume should succeed with pod and pull policy of Always",
            "ls /image/bin/busybox",
            "/image/bin/busybox",
        ),
    ]);

    let (volumes, mounts) = volume_fields(&volumes);
    let user = format!("{mounts}, securityContext: {{runAsUser: 1000}}");
    let guest = "[cat, /map-plain/data-1, /secret-plain/data-1, /projected-map-mapped/path/to/data-2]";
    let guest = check("ConfigMap should be consumable from pods in volume", guest, "value-1value-1value-2");
    let pod = CheckPod::new("files", volumes)
        .guest(&mounts, guest)
        .container(mounts, checks)
        .container(user, non_root_checks);
    pod.start(&cluster, &image);

    // 288 is 0440, so this user can read the file only through `fsGroup`.
    let group = SOURCES.map(|(source, prefix, volume, _)| (source, prefix, volume("", ", defaultMode: 288")));
    let group = group.into_iter().filter(|(source, ..)| source.to_lowercase().contains("secret"));
    let (volumes, checks): (Vec<_>, Vec<_>) = group
        .map(|(source, prefix, volume)| {
            let case = format!(
                "{source} should be consumable from pods in volume as non-root with defaultMode and fsGroup set"
            );
            let checks =
                check(case, format!("file /{prefix}/data-1; stat -Lc '%u %g' /{prefix}/data-1"), "value-1 440 0 1001");
            ((prefix.to_owned(), volume), checks)
        })
        .unzip();
    let (volumes, mounts) = volume_fields(&volumes);
    let user = "securityContext: {runAsUser: 1000, fsGroup: 1001}";
    let grouped = CheckPod::new("grouped", format!("{user}\n  {volumes}")).container(mounts, checks);
    grouped.start(&cluster, &image);
    grouped.verify(&cluster, &mut checklist);
    pod.verify(&cluster, &mut checklist);

    for (kind, case) in [("configmap", "ConfigMap"), ("secret", "Secrets")] {
        let case = format!("{case} should be immutable if `immutable` field is set");
        checklist.record(&case, accepted_patches(&cluster, kind), "data immutable labels");
    }
    checklist.finish();
}

/// Applies a sequence of patches to the object and returns the names of those that were accepted.
fn accepted_patches(cluster: &Cluster, kind: &str) -> String {
    let pod_updates = [
        ("data", r#"{"data": {"data-1": "bW9yZQ=="}}"#),
        ("immutable", r#"{"immutable": true}"#),
        ("data again", r#"{"data": {"data-1": "bGVzcw=="}}"#),
        ("mutable", r#"{"immutable": false}"#),
        ("labels", r#"{"metadata": {"labels": {"a": "b"}}}"#),
    ];
    let accepted = pod_updates
        .into_iter()
        .filter(|(_, patch)| cluster.try_kubectl(&["patch", kind, "settings", "-p", patch]).status.success());
    let accepted: Vec<_> = accepted.map(|(what, _)| what).collect();
    cluster.kubectl(&["delete", kind, "settings"]);
    accepted.join(" ")
}

#[test]
fn updates_propagate_to_running_pod() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("config_volumes::updates_propagate_to_running_pod");
    let objects = |value: &str, names: &[&str]| {
        let object = |(kind, name): (&str, &&str)| {
            format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}, data: {{word: {value}}}}}\n---\n")
        };
        names.iter().flat_map(|name| [("ConfigMap", name), ("Secret", name)]).map(object).collect::<String>()
    };

    // Valid base64, so the same value works in a ConfigMap and a Secret.
    let first = "b25l";
    let second = "dHdv";
    cluster.apply(&objects(first, &["changes", "goes"]));

    let mut volumes = Vec::new();
    let mut pods = Vec::new();
    for (source, prefix, volume, mode) in SOURCES {
        let (first, second) = if mode == "mode" { (first, second) } else { ("one", "two") };
        let volume = |name: &str| volume(", optional: true", "").replace("settings", name);
        volumes.extend(["changes", "goes", "comes"].map(|name| (format!("{prefix}-{name}"), volume(name))));

        let optional = format!(
            "cat /{prefix}-changes/word /{prefix}-goes/word; ls /{prefix}-comes; touch /tmp/read; \
             until grep -q {second} /{prefix}-changes/word; do sleep 0.1; done; \
             until [ -e /{prefix}-comes/word ]; do sleep 0.1; done; cat /{prefix}-comes/word; \
             while [ -e /{prefix}-goes/word ]; do sleep 0.1; done; echo; ls /{prefix}-goes"
        );

        let mut checks = vec![check(
            format!("{source} optional updates should be reflected in volume"),
            optional,
            format!("{first}{first}{second}"),
        )];
        if mode == "mode" {
            let case = format!("{source} updates should be reflected in volume");
            checks.push(check(case, format!("cat /{prefix}-changes/word"), second));
        }
        pods.push(checks);
    }

    let (volumes, mounts) = volume_fields(&volumes);
    let fields = format!("{mounts}, readinessProbe: {{exec: {{command: [test, -e, /tmp/read]}}, periodSeconds: 1}}");
    let pod = pods.into_iter().fold(CheckPod::new("changes", volumes), |pod, checks| pod.container(&fields, checks));
    pod.start(&cluster, &image);
    cluster.wait_for("condition=Ready", "pod/changes");
    cluster.apply(&objects(second, &["changes", "comes"]));
    cluster.kubectl(&["delete", "configmap/goes", "secret/goes"]);
    pod.verify(&cluster, &mut checklist);
    checklist.finish();
}
