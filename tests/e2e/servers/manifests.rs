//! `--manifests-dir`: the directory that a server applies and prunes.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
};

use super::Servers;
use crate::process::succeeded;

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}";
const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";
const WIDGET: &str = "{apiVersion: example.com/v1, kind: Widget, metadata: {name: w, namespace: shop}}";
const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Returns a YAML document with a ConfigMap in the namespace `shop`.
fn config_map(name: &str, value: &str) -> String {
    let metadata = format!("{{name: {name}, namespace: shop, labels: {{test: it}}}}");
    format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {metadata}\ndata: {{value: {value}}}\n")
}

impl Servers {
    fn manifests(&self, server: usize) -> PathBuf {
        self.dir.path().join(format!("manifests-{server}"))
    }

    fn write_manifest(&self, server: usize, file: &str, text: &str) {
        let path = self.manifests(server).join(file);
        fs::create_dir_all(path.parent().expect("a directory")).expect("create directory");
        fs::write(path, text).expect("write manifest");
    }

    fn remove_manifest(&self, server: usize, file: &str) {
        fs::remove_file(self.manifests(server).join(file)).expect("remove manifest");
    }

    fn start_with_manifests(&mut self, server: usize, token: Option<&str>) {
        if server == self.ports.len() {
            self.allocate();
        }
        self.arguments = vec![format!("--manifests-dir={}", self.manifests(server).display())];
        self.start(server, token);
    }

    /// Returns the test's ConfigMaps as `NAME=VALUE`, separated by spaces.
    fn config_maps(&self) -> String {
        let template = "jsonpath={range .items[*]}{.metadata.name}={.data.value} {end}";
        self.retry_kubectl(0, &["-n", "shop", "get", "configmaps", "-l", "test", "-o", template]).trim().to_owned()
    }

    fn wait_for_config_maps(&self, expected: &str) {
        self.poll(|| Some(self.config_maps()).filter(|it| it != expected).map_or(Ok(()), Err));
    }

    fn manifest_events(&self) -> String {
        let template = "jsonpath={range .items[*]}{.reason}: {.message}{\"\\n\"}{end}";
        self.retry_kubectl(
            0,
            &["-n", "kube-system", "get", "events", "--field-selector=source=manifests", "-o", template],
        )
    }

    fn wait_for_manifest_event(&self, reason: &str, text: &str) {
        self.poll(|| {
            let events = self.manifest_events();
            let is_found = events.lines().any(|line| line.starts_with(reason) && line.contains(text));
            if is_found { Ok(()) } else { Err(format!("no {reason} with {text:?}: {events}")) }
        });
    }
}

#[test]
fn directory_is_applied_in_dependency_order_and_pruned() {
    let mut servers = Servers::form(0);
    let opted_out = config_map("kept", "one").replace("labels:", "annotations: {coracle.dev/prune: 'false'}, labels:");
    servers.write_manifest(0, "a.yaml", &format!("\u{feff}{WIDGET}\n{}", config_map("a", "one")).replace('\n', "\r\n"));
    servers.write_manifest(0, "b.yaml", &[config_map("b", "one"), config_map("recreated", "one"), opted_out].concat());
    servers.write_manifest(0, "z/setup.yml", &format!("{CRD}---\n{NAMESPACE}"));
    servers.start_with_manifests(0, None);
    servers.wait_for_config_maps("a=one b=one kept=one recreated=one");
    let managers = ["-n", "shop", "get", "widget", "w", "-o", "jsonpath={.metadata.managedFields[*].manager}"];
    assert_eq!(servers.retry_kubectl(0, &managers), "coracle-manifests");
    assert_eq!(servers.manifest_events(), "");

    // The file overrides other managers, and an object can move to another file.
    let uid =
        |servers: &Servers| servers.retry_kubectl(0, &["-n", "shop", "get", "cm/a", "-o", "jsonpath={.metadata.uid}"]);
    let before = uid(&servers);
    servers.retry_kubectl(0, &["-n", "shop", "patch", "cm/a", "-p", r#"{"data": {"value": "edited"}}"#]);
    servers.remove_manifest(0, "a.yaml");
    servers.write_manifest(0, "z/moved.yaml", &config_map("a", "two"));
    servers.wait_for_config_maps("a=two b=one kept=one recreated=one");

    // Objects that leave while the server is stopped are pruned too, unless they are no longer its own.
    servers.kill(0);
    servers.remove_manifest(0, "b.yaml");
    servers.arguments.clear();
    servers.start(0, None);
    servers.retry_kubectl(0, &["-n", "shop", "delete", "cm/recreated"]);
    servers.create(0, &["-n", "shop", "configmap", "recreated", "--from-literal=value=mine"]);
    servers.retry_kubectl(0, &["-n", "shop", "label", "cm/recreated", "test=it"]);
    servers.kill(0);

    servers.start_with_manifests(0, None);
    servers.wait_for_manifest_event("ManifestPruned", "configmaps shop/b");
    assert_eq!(servers.config_maps(), "a=two kept=one recreated=mine");
    assert_eq!(uid(&servers), before);
}

#[test]
fn objects_that_hold_data_are_not_pruned() {
    let mut servers = Servers::form(0);
    let manifests = format!("{NAMESPACE}\n---{CRD}---\n{WIDGET}\n---{CLAIM}{}", config_map("a", "one"));
    servers.write_manifest(0, "shop.yaml", &manifests);
    servers.start_with_manifests(0, None);
    let objects = ["namespace/shop", "crd/widgets.example.com", "widget/w", "pvc/data"];
    let template = "jsonpath={range .items[*]}{.metadata.uid} {.metadata.deletionTimestamp} {end}";
    let state = || servers.retry_kubectl(0, &[&["-n", "shop", "get", "-o", template], &objects[..]].concat());
    let before = state();
    servers.wait_for_config_maps("a=one");

    // The Event follows the whole pass.
    servers.remove_manifest(0, "shop.yaml");
    servers.wait_for_manifest_event("ManifestPruned", "configmaps shop/a");
    assert_eq!(state(), before);
}

#[test]
fn broken_and_half_written_files_are_reported_and_prune_nothing() {
    let mut servers = Servers::form(0);
    servers.start_with_manifests(0, None);
    servers.wait_for_manifest_event("ManifestInvalid", "manifests-0: No such file or directory");

    let [a, b, c] = ["a", "b", "c"].map(|name| config_map(name, "one"));
    servers.write_manifest(0, "app.yaml", &format!("{NAMESPACE}\n{a}{b}{c}"));
    servers.wait_for_config_maps("a=one b=one c=one");
    let uid =
        |servers: &Servers| servers.retry_kubectl(0, &["-n", "shop", "get", "cm/b", "-o", "jsonpath={.metadata.uid}"]);
    let before = uid(&servers);

    // The first half is valid YAML. The other file triggers a pass.
    let mut file = File::create(servers.manifests(0).join("app.yaml")).expect("open manifest");
    write!(file, "{NAMESPACE}\n{}", config_map("a", "two")).expect("write manifest");
    servers.write_manifest(0, "other.yaml", &config_map("other", "one"));
    servers.wait_for_config_maps("a=one b=one c=one other=one");
    file.write_all(b.as_bytes()).expect("write manifest");

    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {pin: 918273645}}";
    let misspelt = config_map("typo", "one").replace("\ndata:", "\ndate:");
    servers.write_manifest(0, "broken.yaml", "{kind: [");
    servers.write_manifest(0, "rejected.yaml", &format!("{secret}\n{misspelt}---\n{WIDGET}"));
    drop(file);
    servers.wait_for_manifest_event("ManifestInvalid", "broken.yaml: document 1");
    for text in ["ConfigMap typo", "Secret s", "no matches for kind \"Widget\""] {
        servers.wait_for_manifest_event("ManifestFailed", text);
    }
    assert!(!format!("{}{}", servers.manifest_events(), servers.logs()).contains("918273645"));

    servers.wait_for_config_maps("a=two b=one c=one other=one");

    // Nothing marks the absence of pruning, so outlast its delay of three seconds.
    servers.remove_manifest(0, "rejected.yaml");
    std::thread::sleep(std::time::Duration::from_millis(3500));
    assert_eq!(servers.config_maps(), "a=two b=one c=one other=one");

    servers.remove_manifest(0, "broken.yaml");
    servers.wait_for_config_maps("a=two b=one other=one");
    assert_eq!(uid(&servers), before);
}

#[test]
fn files_from_k3s_neither_stop_pruning_nor_lose_their_objects() {
    const CHART: &str = "---\n{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: grafana}}\n";
    let mut servers = Servers::form(0);
    servers.write_manifest(0, "comments.yaml", "---\n# Source: shop/templates/hpa.yaml\n");
    servers.write_manifest(0, "boolean.yaml", &format!("{}immutable: yes\n", config_map("boolean", "one")));
    servers.write_manifest(0, "string.yaml", &config_map("string", "yes"));
    for name in ["chart", "emptied", "removed", "skipped"] {
        servers.write_manifest(0, &format!("{name}.yaml"), &format!("{NAMESPACE}\n{}", config_map(name, "one")));
    }
    servers.start_with_manifests(0, None);
    servers.wait_for_config_maps("boolean=one chart=one emptied=one removed=one skipped=one string=yes");

    servers.write_manifest(0, "skipped.yaml.skip", "");
    servers.write_manifest(0, "skipped.yaml", &config_map("skipped", "two"));
    servers.write_manifest(0, "chart.yaml", &format!("{CHART}---\n{WIDGET}"));
    servers.write_manifest(0, "emptied.yaml", "");
    servers.remove_manifest(0, "removed.yaml");
    servers.wait_for_manifest_event("ManifestFailed", "needs the Helm controller of k3s");
    servers.wait_for_manifest_event("ManifestInvalid", "emptied.yaml: it is empty");
    servers.wait_for_manifest_event("ManifestPruned", "configmaps shop/removed");
    assert_eq!(servers.config_maps(), "boolean=one chart=one emptied=one skipped=one string=yes");

    servers.remove_manifest(0, "skipped.yaml.skip");
    servers.wait_for_config_maps("boolean=one chart=one emptied=one skipped=two string=yes");
}

#[test]
fn servers_with_different_directories_neither_fight_nor_prune_each_others_objects() {
    let mut servers = Servers::form(0);
    let first = [config_map("first", "one"), config_map("same", "one"), config_map("shared", "one")].concat();
    servers.write_manifest(0, "app.yaml", &format!("{NAMESPACE}\n{first}"));
    servers.write_manifest(1, "app.yaml", &[config_map("same", "one"), config_map("shared", "two")].concat());
    servers.write_manifest(1, "own.yaml", &config_map("second", "two"));
    servers.start_with_manifests(0, None);
    servers.wait_for_config_maps("first=one same=one shared=one");
    let version = |servers: &Servers, name: &str| {
        servers.retry_kubectl(0, &["-n", "shop", "get", "cm", name, "-o", "jsonpath={.metadata.resourceVersion}"])
    };
    let before = ["same", "shared"].map(|name| version(&servers, name));

    servers.start_with_manifests(1, Some(&servers.token("server")));
    servers.wait_for_manifest_event("ManifestConflict", "configmaps shop/shared");
    assert_eq!(servers.config_maps(), "first=one same=one second=two shared=one");
    assert_eq!(version(&servers, "shared"), before[1]);

    // The second server takes over the shared objects.
    servers.remove_manifest(0, "app.yaml");
    servers.wait_for_config_maps("same=one second=two shared=two");
    assert_eq!(version(&servers, "same"), before[0]);

    // A removed server claims nothing, and its objects are left alone.
    servers.write_manifest(0, "app.yaml", &format!("{NAMESPACE}\n{}", config_map("same", "three")));
    servers.wait_for_config_maps("same=three second=two shared=two");
    servers.kill(1);
    succeeded(servers.subcommand(0, &["member", "remove", "2"]));
    servers.write_manifest(0, "app.yaml", NAMESPACE);
    servers.wait_for_config_maps("second=two shared=two");
}
