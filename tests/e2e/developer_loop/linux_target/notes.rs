//! The apps of `wasm-examples/testing/notes-linux`, from `coracle init` to a rollback.

use test_support::{base_images, require_root, skip_unless};

use super::Project;
use crate::{
    cluster::{Cluster, root},
    developer_loop::{
        database_servers::{postgresql_dir, start_postgresql},
        expect_exit, get,
        notes_api::{self, TOKEN, create, notes, wait_until},
        projects::copy,
    },
    process::{output_with, succeeded},
};

#[test]
fn fastapi_app_works_with_postgresql() {
    require_root!();
    skip_unless!(postgresql_dir().is_some(), "requires Debian's PostgreSQL; see `scripts/setup.sh test`");
    let cluster = Cluster::up();
    start_postgresql(&cluster);

    let project = Project::new(&[]);
    base_images::serve_python(&project.mirror);
    exercise(&cluster, &project, "fastapi", "main.py");
}

#[test]
fn express_app_works() {
    require_root!();
    let project = Project::new(&[]);
    base_images::serve_node(&project.mirror);
    exercise(&Cluster::up(), &project, "express", "server.js");
}

#[test]
fn go_app_works() {
    require_root!();
    exercise(&Cluster::up(), &Project::new(&[]), "go", "main.go");
}

#[test]
fn axum_app_works() {
    require_root!();
    exercise(&Cluster::up(), &Project::new(&[]), "axum", "src/main.rs");
}

fn exercise(cluster: &Cluster, project: &Project, name: &str, source: &str) {
    let examples = root().join("wasm-examples/testing");
    copy(&examples.join("notes-linux").join(name), &project.dir());
    copy(&examples.join("notes/public"), &project.dir().join("public"));
    cluster.kubectl(&["label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted"]);

    expect_exit(0, &mut project.coracle(&["init"]));
    let target = "target = \"linux\"\n";
    project.edit("coracle.toml", target, &format!("{target}env.QUOTE_URL = 'http://shop/quote.txt'\n"));
    succeeded(output_with(&mut project.in_cluster(cluster, &["secret", "set", "TOKEN"]), TOKEN));
    let address = project.deploy(cluster);

    notes_api::assets_and_outgoing_call_work(address);
    notes_api::notes_are_authorized_validated_and_stored(address);
    notes_api::events_are_streamed(address);
    let before = notes(address);

    project.edit(source, "\"first\"", "\"second\"");
    // The other apps keep their notes in files.
    if name != "fastapi" {
        let (_, stderr) = expect_exit(1, &mut project.deploy_command(cluster));
        assert!(stderr.contains("in no volume: /app/uploads/1, /app/uploads/2"), "{stderr}");
        expect_exit(0, &mut project.in_cluster(cluster, &["files", "keep"]));
    }
    project.deploy(cluster);
    // The node's proxy may not have left the old Pod yet.
    wait_until(|| get(address, "/api/version"), |version| version == "second");
    assert_eq!(notes(address), before);

    project.edit("coracle.toml", "QUOTE_URL", "MISSPELT");
    let (_, stderr) = expect_exit(1, &mut project.deploy_command(cluster));
    assert!(stderr.lines().any(|line| line.contains("QUOTE_URL") && !line.starts_with("warning")), "{stderr}");
    assert_eq!(create(address, "after a failure")["id"], 3);

    let mut rollback = project.in_cluster(cluster, &["rollback"]);
    if project.read("coracle.toml").lines().any(|line| line.starts_with("release_command")) {
        let (_, stderr) = expect_exit(1, &mut rollback);
        assert!(stderr.contains("keeps the changes of later release commands"), "{stderr}");
        rollback.arg("--yes");
    }
    expect_exit(0, &mut rollback);
    wait_until(|| get(address, "/api/version"), |version| version == "first");
    assert_eq!(notes(address)[2]["text"], "after a failure");
}
