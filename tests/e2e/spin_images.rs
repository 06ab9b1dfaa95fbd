//! Manifests and images in the shapes that SpinKube and runwasi publish.

use std::{fs, net::SocketAddr};

use serde_json::{Value, json};
use test_support::FakeRegistry;

use crate::{
    cluster::{Cluster, coracle, guest},
    http,
    registry::digest,
};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const WASM: &str = "application/vnd.wasm.content.layer.v1+wasm";
const DATA: &str = "application/vnd.wasm.content.layer.v1+data";
const LOCKED: &str = "application/vnd.fermyon.spin.application.v1+config";
pub const TAR: &str = "application/vnd.oci.image.layer.v1.tar";

const SPIN_TOML: &str = r#"spin_manifest_version = 2
[application]
name = "shop"

[[trigger.http]]
route = "/..."
component = "web"

[[trigger.http]]
route = "/env/:name"
component = "api"

[component.web]
source = "app.wasm"
files = [{ source = "static", destination = "/" }]

[component.api]
source = "app.wasm"
environment = { ROLE = "api" }
"#;

/// The RuntimeClasses that the two projects' manifests create.
const RUNTIME_CLASSES: &str = "
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: wasmtime-spin}, handler: spin}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: wasmtime-spin-v2}, handler: spin}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: wasm}, handler: wasm}
";

/// Returns a Deployment without container ports, and a Service for its port 80. The Service has an unprivileged port,
/// which is the same for every user.
fn workload(name: &str, class: &str, image: &str) -> String {
    format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: {name}}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      runtimeClassName: {class}
      containers: [{{name: app, image: '{image}', command: [/], resources: {{limits: {{cpu: 100m, memory: 128Mi}}}}}}]
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 8080, targetPort: 80}}]}}
"
    )
}

/// Serves a `wasi/wasm` image as `name:latest`, and returns its reference.
pub fn publish(registry: &FakeRegistry, name: &str, layers: &[(&str, &[u8])]) -> String {
    let add = |(kind, content): &(&str, &[u8])| {
        registry.put(format!("/v2/{name}/blobs/{}", digest(content)), "application/octet-stream", content.to_vec());
        json!({"mediaType": kind, "digest": digest(content), "size": content.len()})
    };
    let config = add(&("application/vnd.oci.image.config.v1+json", br#"{"architecture":"wasm","os":"wasip1"}"#));
    let layers: Vec<Value> = layers.iter().map(add).collect();
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
    registry.put(format!("/v2/{name}/manifests/latest"), MANIFEST_TYPE, manifest.to_string().into_bytes());
    format!("{}/{name}:latest", registry.host())
}

pub fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        builder.append_data(&mut header, path, *content).expect("append entry");
    }
    builder.into_inner().expect("finish archive")
}

/// Returns [`SPIN_TOML`] as `spin registry push` locks it.
fn locked(binary: &[u8]) -> Vec<u8> {
    let trigger = |route: &str, component: &str| json!({"id": component, "trigger_type": "http", "trigger_config": {"route": route, "component": component}});
    let source = json!({"content_type": "application/wasm", "digest": digest(binary)});
    let application = json!({
        "spin_lock_version": 0,
        "metadata": {"name": "shop", "trigger": {"type": "http"}},
        "triggers": [trigger("/...", "web"), trigger("/env/:name", "api")],
        "components": [
            {"id": "web", "source": source, "files": [{"path": "index.html", "digest": digest(b"home")}]},
            {"id": "api", "source": source, "env": {"ROLE": "api"}},
        ],
    });
    application.to_string().into_bytes()
}

fn read_guest(name: &str) -> Vec<u8> {
    fs::read(guest(name)).expect("read guest")
}

#[test]
fn spinkube_manifests_serve_both_image_forms_and_report_broken_ones() {
    let registry = FakeRegistry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let binary = read_guest("probe-http.wasm");
    // `spin registry push` converts a core module, but `docker build` copies it as it is.
    let module = read_guest("probe-http-p1.wasm");
    let locked = locked(&binary);
    let scratch = |manifest: &str| {
        archive(&[("spin.toml", manifest.as_bytes()), ("app.wasm", &module), ("static/index.html", b"home")])
    };

    let deploy = |name: &str, class: &str, layers: &[(&str, &[u8])]| {
        cluster.apply(&workload(name, class, &publish(&registry, name, layers)));
    };
    deploy("pushed", "wasmtime-spin-v2", &[(WASM, &binary), (DATA, b"home"), (LOCKED, &locked)]);
    deploy("scratch", "wasmtime-spin", &[(TAR, &scratch(SPIN_TOML))]);
    deploy("bare", "wasmtime-spin", &[("application/wasm", &binary)]);
    deploy("incomplete", "spin", &[(WASM, &binary), (LOCKED, &locked)]);
    deploy("misspelled", "spin", &[(TAR, &scratch(&SPIN_TOML.replace("files =", "file =")))]);
    deploy("sqs", "spin", &[(TAR, &scratch(&SPIN_TOML.replace("trigger.http", "trigger.sqs")))]);
    let image = publish(&registry, "subset", &[(TAR, &scratch(SPIN_TOML))]);
    for (name, components) in [("retained", "api"), ("unknown", "api,cart")] {
        let env = format!("env: [{{name: SPIN_COMPONENTS_TO_RETAIN, value: '{components}'}}], command:");
        cluster.apply(&workload(name, "spin", &image).replace("command:", &env));
    }
    cluster.apply(RUNTIME_CLASSES);

    let service = |name: &str| {
        cluster.wait_for("condition=Available", &format!("deployment/{name}"));
        SocketAddr::new(cluster.field(&format!("service/{name}"), ".spec.clusterIP").parse().expect("an IP"), 8080)
    };
    assert_eq!(http::get_until_ok(service("bare"), "/").0.body, "probe\n");
    for name in ["pushed", "scratch"] {
        let service = service(name);
        assert_eq!(http::get_until_ok(service, "/cat/index.html").0.body, "home", "{name}");

        let get = |path: &str| http::get(service, path).expect("a response");
        assert_eq!(get("/env/ROLE").body, "api", "{name}");
        assert_eq!(get("/cat/spin.toml").code, 404, "{name}");
        assert!(get("/headers/a").body.contains("spin-path-info: /headers/a\n"), "{name}");
    }

    let retained = service("retained");
    assert_eq!(http::get_until_ok(retained, "/env/ROLE").0.body, "api");
    assert_eq!(http::get(retained, "/cat/index.html").expect("a response").code, 404);

    cluster.wait_for_events(&[
        "failed to apply SPIN_COMPONENTS_TO_RETAIN: component \"cart\"",
        &format!("component \"web\": file \"index.html\" needs layer {}", digest(b"home")),
        "line 15 of the manifest: unknown field `file`",
        "trigger type \"sqs\" is not supported",
    ]);
}

#[test]
fn runwasi_classes_run_imported_and_selected_binaries() {
    let registry = FakeRegistry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let empty: &[u8] = b"\0asm\x01\0\0\0";
    let two = archive(&[("a.wasm", empty), ("bin/b", &read_guest("probe-p1.wasm"))]);
    let two = publish(&registry, "two", &[(TAR, &two)]);
    // Without a tag, the pull policy defaults to `Always`.
    cluster.import("probe-p1.wasm", "coracle.local/app");

    let classes = ["wasm", "wasmtime", "wasmedge", "wasmer", "wamr"];
    for (index, class) in classes.iter().enumerate() {
        let (image, command) =
            if index % 2 == 0 { (two.as_str(), "/bin/b") } else { ("coracle.local/app", "app.wasm") };
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {class}}}, spec: {{runtimeClassName: {class}, \
             restartPolicy: Never, containers: [{{name: c, image: '{image}', command: [{command}, exit, '0']}}]}}}}"
        ));
    }
    for class in classes {
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{class}"));
    }
}

#[test]
fn import_and_inspect_list_every_missing_import() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("app.wasm");
    // A module that imports the functions `env::a` and `env::b`, and exports the first as `_start`.
    let module =
        b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x02\x11\x02\x03env\x01a\0\0\x03env\x01b\0\0\x07\x0a\x01\x06_start\0\0";
    fs::write(&file, module).expect("write module");

    let image = |arguments: &[&str]| {
        let output = coracle().arg("image").args(arguments).arg("--data-dir").arg(cluster.data()).output();
        let output = output.expect("run command");
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(output.status.success(), "{stderr}");
        (stdout, stderr)
    };
    let file = file.to_str().expect("a UTF-8 path");
    let (_, warnings) = image(&["import", file, "--name", "app"]);
    assert!(warnings.contains("calls to them fail: env::a, env::b"), "{warnings}");

    for target in [file, "app"] {
        let reports: Value = serde_json::from_str(&image(&["inspect", target, "-o", "json"]).0).expect("JSON");
        assert_eq!(reports[0]["unsupportedImports"], json!(["env::a", "env::b"]), "{target}");
        assert_eq!((&reports[0]["exports"], &reports[0]["error"]), (&json!(["_start"]), &Value::Null));
    }
}
