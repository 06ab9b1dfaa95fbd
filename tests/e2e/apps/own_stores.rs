//! The key-value stores of apps: their own, or the namespace's.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use super::{
    cli, http_component, push, spin_project,
    sqlite::{FOREIGN_NODE, remove_pod_annotation},
};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{deploy, expect_exit, get, run},
    http,
};

const SCOPE: &str = r".spec.template.metadata.annotations.coracle\.dev/key-value";
/// Responds with the key `notes:a`.
const NOTE: &str = "/notes/a";

fn project(parent: &Path) -> PathBuf {
    let source = guest("spin-notes.wasm");
    let keys =
        format!("source = '{}'\nkey_value_stores = ['default']\nvariables.placeholder = 'none'", source.display());
    spin_project(parent, &http_component("notes", "/notes/:title", &keys))
}

fn kv(cluster: &Cluster, store: &str, arguments: &[&str]) -> Command {
    cli(cluster, &[&["kv", "--store", store], arguments].concat())
}

#[test]
fn new_app_of_run_has_its_own_store_and_an_existing_one_keeps_sharing() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let project = project(dir.path());
    let note = |path: &Path, name| http::get(deploy(&cluster, path, &["--name", name]), NOTE).unwrap().body;
    expect_exit(0, &mut kv(&cluster, "default", &["set", "notes:a", "shared"]));

    cluster.apply(FOREIGN_NODE);
    assert_eq!(note(&project, "early"), "none");
    remove_pod_annotation(&cluster, "early", "coracle.dev/key-value");
    assert_eq!(note(&project, "early"), "shared");

    assert_eq!(note(Path::new(&push(&cluster, &project)), "published"), "none");
    assert_eq!(note(&project, "shop"), "none");
    let (status, _) = expect_exit(0, &mut cli(&cluster, &["status", "shop"]));
    assert!(status.contains("key-value in the stores shop/*\n"), "{status}");

    let export = dir.path().join("shared.db");
    let (_, stderr) = expect_exit(0, kv(&cluster, "default", &["export"]).arg(&export));
    assert!(stderr.contains("--store: published/default, shop/default"), "{stderr}");
    expect_exit(0, kv(&cluster, "shop/default", &["import"]).arg(&export));
    expect_exit(0, &mut kv(&cluster, "default", &["set", "notes:a", "changed"]));

    let (_, stderr) = expect_exit(0, &mut cli(&cluster, &["delete", "shop"]));
    assert!(!stderr.contains("coracle sql delete"), "the app has no database: {stderr}");
    assert!(stderr.contains("coracle kv clear --store shop/default -n default"), "{stderr}");
    let address = deploy(&cluster, &project, &["--name", "shop"]);
    assert_eq!(get(address, NOTE), "shared");

    expect_exit(1, &mut kv(&cluster, "shop/default", &["clear"]));
    assert_eq!(get(address, NOTE), "shared");
    expect_exit(0, &mut kv(&cluster, "shop/default", &["clear", "--yes"]));
    assert_eq!(http::get(address, NOTE).unwrap().body, "none");
    assert_eq!(expect_exit(0, &mut kv(&cluster, "default", &["get", "notes:a"])).0, "changed");
}

#[test]
fn new_components_share_no_store_and_an_existing_one_keeps_its_keys_after_its_deletion() {
    let cluster = Cluster::up();
    let component = guest("probe-keyvalue.wasm");
    let deploy = |name| deploy(&cluster, &component, &["--name", name]);

    get(deploy("shop"), "/set/session/alice");
    assert_eq!(get(deploy("blog"), "/get/session"), "missing");

    remove_pod_annotation(&cluster, "blog", "coracle.dev/key-value");
    expect_exit(0, &mut kv(&cluster, "default", &["set", "session", "bob"]));
    let (manifests, _) = expect_exit(0, &mut run(&cluster, &component, &["--name=blog", "--dry-run"]));
    let rejection = String::from_utf8(cluster.try_kubectl_with(&["apply", "-f", "-"], &manifests).stderr).unwrap();
    assert!(rejection.contains("coracle.dev/key-value=cluster,"), "{rejection}");

    expect_exit(0, &mut cli(&cluster, &["delete", "blog"]));
    assert_eq!(get(deploy("blog"), "/get/session"), "bob");
}

#[test]
fn kv_opens_the_named_store_of_the_projects_app() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    fs::copy(guest("probe-keyvalue.wasm"), dir.path().join("app.wasm")).unwrap();
    fs::write(dir.path().join("coracle.toml"), "name = 'shop'\nbuild.output = 'app.wasm'\n[environments.staging]")
        .unwrap();
    let in_project = |arguments: &[&str]| expect_exit(0, kv(&cluster, "carts", arguments).current_dir(&dir)).0;
    deploy(&cluster, dir.path(), &[]);
    deploy(&cluster, dir.path(), &["--environment=staging"]);

    in_project(&["set", "cart", "milk"]);
    assert_eq!(expect_exit(0, &mut kv(&cluster, "shop/carts", &["get", "cart"])).0, "milk");
    assert_eq!(in_project(&["list", "--environment=staging"]), "");
    assert_eq!(in_project(&["list", "--shared"]), "");
}

#[test]
fn spin_app_keeps_its_store_when_its_deployment_is_deleted() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let image = push(&cluster, &project(dir.path()));
    cluster.wait_for("create", "crd/spinapps.core.spinkube.dev");
    cluster.wait_until_established("crd/spinapps.core.spinkube.dev");
    let create = |name: &str, annotations: Value| {
        let spec = json!({"image": image, "replicas": 1, "podAnnotations": annotations});
        let app = json!({"apiVersion": "core.spinkube.dev/v1alpha1", "kind": "SpinApp", "metadata": {"name": name}, "spec": spec});
        cluster.apply(&app.to_string());
        cluster.wait_for("jsonpath={.status.readyReplicas}=1", &format!("spinapp/{name}"));
    };

    create("new", json!({}));
    create("chosen", json!({"coracle.dev/key-value": "cluster"}));
    cluster.apply(FOREIGN_NODE);
    cluster.wait_for_events(&["foreign RegisteredNode"]);
    create("later", json!({}));
    cluster.wait_for_events(&["new OwnKeyValueStore", "later OwnKeyValueStore"]);

    for (name, scope) in [("new", "app:new"), ("chosen", "cluster"), ("later", "app:later")] {
        let deployment = format!("deployment/{name}");
        assert_eq!(cluster.field(&deployment, SCOPE), scope);
        cluster.kubectl(&["delete", &deployment, "--wait=false"]);
        cluster.wait_for("create", &deployment);
        assert_eq!(cluster.field(&deployment, SCOPE), scope);
    }
}
