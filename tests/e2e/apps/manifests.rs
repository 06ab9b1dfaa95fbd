//! Remote sources, dependencies, the command trigger and the runtime configuration of Spin applications.

use std::{fs, path::Path};

use serde_json::json;
use test_support::{FakeRegistry, RecordingServer};

use super::{http_component, spin_project};
use crate::{
    cluster::{Cluster, coracle, guest},
    developer_loop::{expect_exit, run, serve},
    ports::free_port,
    registry::digest,
    spin_images::{TAR, archive, publish},
};

/// Exits with the result of its dependency.
const CALLER: &str = r#"(component
  (import "test:lib/check" (instance $lib (export "check" (func (result (result))))))
  (core func $check (canon lower (func $lib "check")))
  (core module $Main (import "" "check" (func $check (result i32))) (func (export "run") (result i32) call $check))
  (core instance $main (instantiate $Main (with "" (instance (export "check" (func $check))))))
  (func $run (result (result)) (canon lift (core func $main "run")))
  (instance $run (export "run" (func $run)))
  (export "wasi:cli/run@0.2.0" (instance $run)))"#;

/// Fails if it sees no environment variable.
const DEPENDENCY: &str = r#"(component
  (import "wasi:cli/environment@0.2.0" (instance $env (export "get-environment" (func (result (list (tuple string string)))))))
  (core module $Heap
    (memory (export "memory") 1)
    (func (export "realloc") (param i32 i32 i32 i32) (result i32) (i32.shl (memory.grow (i32.const 1)) (i32.const 16))))
  (core instance $heap (instantiate $Heap))
  (alias core export $heap "memory" (core memory $memory))
  (alias core export $heap "realloc" (core func $realloc))
  (core func $get (canon lower (func $env "get-environment") (memory $memory) (realloc $realloc)))
  (core module $Main
    (import "" "get" (func $get (param i32)))
    (import "" "memory" (memory 1))
    (func (export "check") (result i32) (call $get (i32.const 0)) (i32.eqz (i32.load (i32.const 4)))))
  (core instance $main (instantiate $Main (with "" (instance (export "get" (func $get)) (export "memory" (memory $memory))))))
  (func $check (result (result)) (canon lift (core func $main "check")))
  (instance $lib (export "check" (func $check)))
  (export "test:lib/check" (instance $lib)))"#;

fn inspect(dir: &Path, source: &str, code: i32) -> String {
    let project = spin_project(dir, &http_component("web", "/...", source));
    let (stdout, stderr) =
        expect_exit(code, coracle().env("XDG_CACHE_HOME", dir).args(["image", "inspect"]).arg(project));
    stdout + &stderr
}

#[test]
fn url_source_is_verified_and_cached() {
    let dir = tempfile::tempdir().unwrap();
    let binary = fs::read(guest("hello-http.wasm")).unwrap();
    let server = RecordingServer::start(|_| fs::read(guest("hello-http.wasm")).ok());
    let url = format!("http://{}/app.wasm", server.address);
    let unreachable = format!("http://127.0.0.1:{}/app.wasm", free_port());

    for (url, content, code, expected) in [
        (&url, &b"other"[..], 1, "the content has the digest sha256:"),
        (&unreachable, &binary, 1, &format!("failed to download {unreachable}")),
        (&url, &binary, 0, "web: component, HTTP handler"),
        (&unreachable, &binary, 0, "web: component, HTTP handler"),
    ] {
        let output =
            inspect(dir.path(), &format!("source = {{ url = '{url}', digest = '{}' }}", digest(content)), code);
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn package_source_is_found_through_the_registry_metadata() {
    let dir = tempfile::tempdir().unwrap();
    let binary = fs::read(guest("hello-http.wasm")).unwrap();
    let layer = json!({"mediaType": "application/wasm", "digest": digest(&binary), "size": binary.len()});
    let server = RecordingServer::start(move |path| {
        let document = match path {
            "/.well-known/wasm-pkg/registry.json" => json!({"oci": {"namespacePrefix": "wasm/"}}),
            "/v2/wasm/acme/web/manifests/1.2.0" => json!({"schemaVersion": 2, "config": layer, "layers": [layer]}),
            _ => return path.starts_with("/v2/wasm/acme/web/blobs/").then(|| binary.clone()),
        };
        Some(document.to_string().into_bytes())
    });

    let source = format!("source = {{ registry = '{}', package = 'acme:web', version = '1.2.0' }}", server.address);
    for _ in 0..2 {
        assert!(inspect(dir.path(), &source, 0).starts_with("web: component, HTTP handler"));
    }
    assert_eq!(server.requests("/v2/wasm/acme/web/manifests/1.2.0").len(), 1);
}

#[test]
fn dependency_of_a_command_inherits_permissions_only_on_request() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    for (inherits, code) in [(true, 0), (false, 1)] {
        let body = format!(
            "[[trigger.command]]\ncomponent = 'main'\n[component.main]\nsource = 'main.wasm'\n\
             dependencies_inherit_configuration = {inherits}\ndependencies.'test:lib/check'.path = 'lib.wasm'"
        );
        let project = spin_project(dir.path(), &body);
        for (name, text) in [("main.wasm", CALLER), ("lib.wasm", DEPENDENCY)] {
            fs::write(project.join(name), wat::parse_str(text).unwrap()).unwrap();
        }

        let (_, stderr) = expect_exit(code, &mut run(&cluster, &project, &[]));
        assert_eq!(stderr.contains("app exited with code 1\n"), !inherits, "{stderr}");
    }
}

#[test]
fn node_composes_the_dependencies_of_a_pulled_image() {
    let registry = FakeRegistry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let [main, lib] = [CALLER, DEPENDENCY].map(|text| wat::parse_str(text).unwrap());
    let run_image = |name: &str, import: &str, code| {
        let manifest = format!(
            "spin_manifest_version = 2\napplication.name = 'app'\ntrigger.command = [{{ component = 'main' }}]\n\
             [component.main]\nsource = 'main.wasm'\ndependencies_inherit_configuration = true\n\
             dependencies.'{import}'.path = 'lib.wasm'"
        );
        let layer = archive(&[("spin.toml", manifest.as_bytes()), ("main.wasm", &main), ("lib.wasm", &lib)]);
        let image = publish(&registry, name, &[(TAR, &layer)]);
        expect_exit(code, &mut run(&cluster, Path::new(&image), &["--job"])).1
    };

    run_image("fitting", "test:lib/check", 0);
    let stderr = run_image("unfitting", "test:lib/other", 1);
    assert!(stderr.contains("dependency \"test:lib/other\": the component has no matching import"), "{stderr}");
}

#[test]
fn unusable_runtime_configuration_fails_the_start() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let keys = format!("source = '{}'\nkey_value_stores = ['default']", guest("hello-http.wasm").display());
    let project = spin_project(dir.path(), &http_component("web", "/...", &keys));
    let config = dir.path().join("config.toml");

    for (text, expected) in [
        ("[key_value_store", "line 1"),
        (
            "[key_value_store.default]\ntype = 'azure_cosmos'",
            "type \"azure_cosmos\" is not supported; use spin or redis",
        ),
    ] {
        fs::write(&config, text).unwrap();
        let (_, stderr) = expect_exit(1, serve(&cluster, &project, &["--detach", "--runtime-config"]).arg(&config));
        assert!(stderr.contains("invalid /runtime-config.toml") && stderr.contains(expected), "{stderr}");
    }
}
