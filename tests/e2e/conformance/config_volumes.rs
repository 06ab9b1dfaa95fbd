//! Volumes of ConfigMaps and Secrets, by themselves and projected.

use super::{
    asked::{Asked, ask},
    list::Rows,
};
use crate::{cluster::Cluster, linux};

/// A volume's source, from which files it has where, and their mode.
type Volume = fn(&str, &str) -> String;

/// What Kubernetes' tests call a source, the volumes here, what makes one, and how they spell "mode".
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

/// The volumes of each source: which of its files are where, and their mode; 256 is 0400.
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

/// A `volumes` field, and the `volumeMounts` of them all, each below `/` by its name.
fn mounted(volumes: &[(String, String)]) -> (String, String) {
    let list = |item: fn(&(String, String)) -> String| volumes.iter().map(item).collect::<Vec<_>>().join(", ");
    (
        format!("volumes: [{}]", list(|(name, source)| format!("{{name: {name}, {source}}}"))),
        format!("volumeMounts: [{}]", list(|(name, _)| format!("{{name: {name}, mountPath: /{name}}}"))),
    )
}

#[test]
fn files_have_their_content_their_place_and_their_mode() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("config_volumes::files_have_their_content_their_place_and_their_mode");
    cluster.apply(OBJECTS);
    let (mut volumes, mut asked, mut asked_others) = (Vec::new(), Vec::new(), Vec::new());
    for (source, folder, volume, mode) in SOURCES {
        for (variant, items, mode) in VARIANTS {
            volumes.push((format!("{folder}-{variant}"), volume(items, mode)));
        }
        let from = format!("{source} should be consumable from pods in volume");
        let pod = if mode == "mode" { "the same pod" } else { "a pod" };
        asked.extend([
            ask(&from, format!("file /{folder}-plain/data-1"), "value-1 644"),
            ask(format!("{from} with defaultMode set"), format!("file /{folder}-strict/data-1"), "value-1 400"),
            ask(format!("{from} with mappings"), format!("file /{folder}-mapped/path/to/data-2"), "value-2 644"),
            ask(
                format!("{from} with mappings and Item {mode} set"),
                format!("file /{folder}-item/path/to/data-2"),
                "value-2 400",
            ),
            ask(
                format!("{source} should be consumable in multiple volumes in {pod}"),
                format!("cat /{folder}-plain/data-1 /{folder}-strict/data-1"),
                "value-1value-1",
            ),
        ]);
        if mode == "mode" {
            asked_others.extend([
                ask(format!("{from} as non-root"), format!("id -u; file /{folder}-plain/data-1"), "1000 value-1 644"),
                ask(
                    format!("{from} with mappings as non-root"),
                    format!("id -u; file /{folder}-mapped/path/to/data-2"),
                    "1000 value-2 644",
                ),
            ]);
        }
    }
    volumes.push(("binary".to_owned(), "configMap: {name: binary}".to_owned()));
    volumes.push(("image".to_owned(), format!("image: {{reference: '{image}', pullPolicy: Always}}")));
    let namespaces = "Secrets should be able to mount in a volume regardless of a different secret existing with same name \
                      in different namespace";
    asked.extend([
        ask(
            "ConfigMap binary data should be reflected in volume",
            "cat /binary/text; echo; xxd -p /binary/bytes",
            "words decafebad0feff",
        ),
        ask(namespaces, "file /secret-plain/data-1", "value-1 644"),
        ask(
            "ImageVolume should succeed with pod and pull policy of Always",
            "ls /image/bin/busybox",
            "/image/bin/busybox",
        ),
    ]);
    let (volumes, mounts) = mounted(&volumes);
    let user = format!("{mounts}, securityContext: {{runAsUser: 1000}}");
    let guest = "[cat, /map-plain/data-1, /secret-plain/data-1, /projected-map-mapped/path/to/data-2]";
    let guest = ask("ConfigMap should be consumable from pods in volume", guest, "value-1value-1value-2");
    let pod = Asked::new("files", volumes).guest(&mounts, guest).container(mounts, asked).container(user, asked_others);
    pod.start(&cluster, &image);

    // 288 is 0440: only the group lets this user in.
    let group = SOURCES.map(|(source, folder, volume, _)| (source, folder, volume("", ", defaultMode: 288")));
    let group = group.into_iter().filter(|(source, ..)| source.to_lowercase().contains("secret"));
    let (volumes, asked): (Vec<_>, Vec<_>) = group
        .map(|(source, folder, volume)| {
            let row = format!(
                "{source} should be consumable from pods in volume as non-root with defaultMode and fsGroup set"
            );
            let asked =
                ask(row, format!("file /{folder}/data-1; stat -Lc '%u %g' /{folder}/data-1"), "value-1 440 0 1001");
            ((folder.to_owned(), volume), asked)
        })
        .unzip();
    let (volumes, mounts) = mounted(&volumes);
    let user = "securityContext: {runAsUser: 1000, fsGroup: 1001}";
    let grouped = Asked::new("grouped", format!("{user}\n  {volumes}")).container(mounts, asked);
    grouped.start(&cluster, &image);
    grouped.hear(&cluster, &mut rows);
    pod.hear(&cluster, &mut rows);

    for (kind, row) in [("configmap", "ConfigMap"), ("secret", "Secrets")] {
        let row = format!("{row} should be immutable if `immutable` field is set");
        rows.show(&row, what_can_be_changed(&cluster, kind), "data immutable labels");
    }
    rows.end();
}

/// Which of some changes to an object are taken, one after the other.
fn what_can_be_changed(cluster: &Cluster, kind: &str) -> String {
    let changes = [
        ("data", r#"{"data": {"data-1": "bW9yZQ=="}}"#),
        ("immutable", r#"{"immutable": true}"#),
        ("data again", r#"{"data": {"data-1": "bGVzcw=="}}"#),
        ("mutable", r#"{"immutable": false}"#),
        ("labels", r#"{"metadata": {"labels": {"a": "b"}}}"#),
    ];
    let taken = changes
        .into_iter()
        .filter(|(_, patch)| cluster.try_kubectl(&["patch", kind, "settings", "-p", patch]).status.success());
    let taken: Vec<_> = taken.map(|(what, _)| what).collect();
    cluster.kubectl(&["delete", kind, "settings"]);
    taken.join(" ")
}

#[test]
fn changes_arrive_in_a_pod_that_runs() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("config_volumes::changes_arrive_in_a_pod_that_runs");
    let objects = |value: &str, names: &[&str]| {
        let object = |(kind, name): (&str, &&str)| {
            format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}, data: {{word: {value}}}}}\n---\n")
        };
        names.iter().flat_map(|name| [("ConfigMap", name), ("Secret", name)]).map(object).collect::<String>()
    };
    // Both kinds take it: it is base64 of something.
    let (first, second) = ("b25l", "dHdv");
    cluster.apply(&objects(first, &["changes", "goes"]));
    let (mut volumes, mut pods) = (Vec::new(), Vec::new());
    for (source, folder, volume, mode) in SOURCES {
        let (first, second) = if mode == "mode" { (first, second) } else { ("one", "two") };
        let volume = |name: &str| volume(", optional: true", "").replace("settings", name);
        volumes.extend(["changes", "goes", "comes"].map(|name| (format!("{folder}-{name}"), volume(name))));
        let optional = format!(
            "cat /{folder}-changes/word /{folder}-goes/word; ls /{folder}-comes; touch /tmp/read; \
             until grep -q {second} /{folder}-changes/word; do sleep 0.1; done; \
             until [ -e /{folder}-comes/word ]; do sleep 0.1; done; cat /{folder}-comes/word; \
             while [ -e /{folder}-goes/word ]; do sleep 0.1; done; echo; ls /{folder}-goes"
        );
        let mut asked = vec![ask(
            format!("{source} optional updates should be reflected in volume"),
            optional,
            format!("{first}{first}{second}"),
        )];
        if mode == "mode" {
            let row = format!("{source} updates should be reflected in volume");
            asked.push(ask(row, format!("cat /{folder}-changes/word"), second));
        }
        pods.push(asked);
    }
    let (volumes, mounts) = mounted(&volumes);
    let fields = format!("{mounts}, readinessProbe: {{exec: {{command: [test, -e, /tmp/read]}}, periodSeconds: 1}}");
    let pod = pods.into_iter().fold(Asked::new("changes", volumes), |pod, asked| pod.container(&fields, asked));
    pod.start(&cluster, &image);
    cluster.wait_for("condition=Ready", "pod/changes");
    cluster.apply(&objects(second, &["changes", "comes"]));
    cluster.kubectl(&["delete", "configmap/goes", "secret/goes"]);
    pod.hear(&cluster, &mut rows);
    rows.end();
}
