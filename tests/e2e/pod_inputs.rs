//! Inputs that depend on one another: volumes inside other volumes, and variables from a volume's files.

use serde_json::{Value, json};

use crate::{cluster::Cluster, linux, process::try_run};

const WASM_IMAGE: &str = "coracle.local/probe:v1";

fn apply(cluster: &Cluster, name: &str, mut spec: Value) {
    spec["terminationGracePeriodSeconds"] = json!(0);
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
}

#[test]
fn nested_volumes_survive_updates_and_env_files_are_read() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster.import("probe.wasm", WASM_IMAGE);
    cluster.kubectl(&["create", "configmap", "outer", "--from-literal=a=one,", "--from-literal=hidden=outer,"]);
    cluster.kubectl(&["create", "secret", "generic", "inner", "--from-literal=b=inner,"]);

    let mounts = json!([
        {"name": "inner", "mountPath": "/app/conf/extra"},
        {"name": "outer", "mountPath": "/app"},
        {"name": "inner", "mountPath": "/app/file", "subPath": "b"},
        {"name": "inner", "mountPath": "/app/hidden", "subPath": "b"},
    ]);
    let items =
        [("a", "a"), ("a", "conf/main"), ("hidden", "hidden")].map(|(key, path)| json!({"key": key, "path": path}));
    let variable = |key: &str, optional: bool| json!({"name": key, "valueFrom": {"fileKeyRef": {"volumeName": "env", "path": "vars", "key": key, "optional": optional}}});
    let env = json!([variable("WORD", false), variable("ABSENT", true), {"name": "BOTH", "value": "$(WORD)!"}]);
    let writer = json!({
        "name": "writer", "image": WASM_IMAGE, "args": ["write", "/env/vars", "WORD='two words'"],
        "volumeMounts": [{"name": "env", "mountPath": "/env"}],
    });
    let env_volume = json!({"name": "env", "emptyDir": {}});
    apply(
        &cluster,
        "p",
        json!({
            "initContainers": [writer],
            "containers": [
                {"name": "linux", "image": image, "command": ["sleep", "1000"], "volumeMounts": mounts, "env": env},
                {"name": "wasm", "image": WASM_IMAGE, "args": ["sleep", "1000000"], "volumeMounts": mounts, "env": env},
                {"name": "other", "image": image, "command": ["sleep", "1000"], "volumeMounts": [mounts[1]]},
            ],
            "volumes": [
                {"name": "outer", "configMap": {"name": "outer", "items": items}},
                {"name": "inner", "secret": {"secretName": "inner"}},
                env_volume,
            ],
        }),
    );
    apply(
        &cluster,
        "missing",
        json!({
            "initContainers": [writer],
            "containers": [{"name": "c", "image": WASM_IMAGE, "env": [variable("ABSENT", false)]}],
            "volumes": [env_volume],
        }),
    );
    cluster.wait_for("condition=Ready", "pod/p");

    let exec =
        |container: &str, script: &str| cluster.kubectl(&["exec", "p", "-c", container, "--", "sh", "-c", script]);
    for value in ["one", "two"] {
        cluster.kubectl(&[
            "patch",
            "configmap",
            "outer",
            "-p",
            &json!({"data": {"a": format!("{value},")}}).to_string(),
        ]);
        for container in ["linux", "wasm"] {
            cluster.poll(|| {
                let seen = exec(container, "cat /app/a /app/conf/main /app/conf/extra/b /app/file /app/hidden");
                if seen == format!("{value},{value},inner,inner,inner,") { Ok(()) } else { Err(seen) }
            });
        }
    }
    assert_eq!(exec("other", "ls /app; cat /app/hidden"), "a\nconf\nhidden\nouter,");

    for container in ["linux", "wasm"] {
        let variables = exec(container, "env");
        assert!(variables.contains("BOTH=two words!\n") && !variables.contains("ABSENT"), "{variables}");
    }
    cluster.wait_for_events(&["missing Failed: Error: environment variable key \"ABSENT\" not found in file"]);
}

#[test]
fn wasm_subpath_directory_of_a_config_map_follows_updates() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", WASM_IMAGE);
    cluster.kubectl(&["create", "configmap", "words", "--from-literal=word=one"]);
    let mount = json!({"name": "words", "mountPath": "/part", "subPath": "conf"});
    let items = json!([{"key": "word", "path": "conf/word"}]);
    let spec = json!({
        "containers": [{"name": "c", "image": WASM_IMAGE, "args": ["sleep", "1000000"], "volumeMounts": [mount]}],
        "volumes": [{"name": "words", "configMap": {"name": "words", "items": items}}],
    });
    apply(&cluster, "p", spec);
    cluster.wait_for("condition=Ready", "pod/p");

    for word in ["one", "two", "three"] {
        cluster.kubectl(&["patch", "configmap", "words", "-p", &json!({"data": {"word": word}}).to_string()]);
        cluster.poll(|| {
            let read = try_run(&mut cluster.kubectl_command(&["exec", "p", "--", "cat", "/part/word"]))?;
            if read == word { Ok(()) } else { Err(read) }
        });
    }
}
