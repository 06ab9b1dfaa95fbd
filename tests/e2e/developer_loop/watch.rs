//! `coracle run --watch`. The tutorial's test covers a Rust project.

use std::{fs, path::Path};

use super::{Process, address, get, serve};
use crate::cluster::{Cluster, guest};

/// Replaces a file as editors do.
fn save(path: &Path, content: &[u8]) {
    let temporary = path.with_extension("tmp");
    fs::write(&temporary, content).and_then(|()| fs::rename(&temporary, path)).expect("replace file");
}

#[test]
fn failed_build_keeps_the_old_version_serving() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let manifest = r#"
        spin_manifest_version = 2
        application.name = "app"
        trigger.http = [{ route = "/...", component = "app" }]
        component.app = { source = "app.wasm", build = { command = "sh build.sh", watch = ["*.sh"] } }
    "#;
    fs::write(dir.path().join("spin.toml"), manifest).expect("write manifest");
    let script = dir.path().join("build.sh");
    let copy = |name: &str| format!("cp '{}' app.wasm", guest(name).display());

    save(&script, b"exit 3");
    let process = Process::spawn(serve(&cluster, dir.path(), &["--name", "app", "--watch"]));
    process.wait_for("`sh build.sh` failed with exit status: 3");

    save(&script, copy("probe-http.wasm").as_bytes());
    let address = address(&process.wait_for("http://"));
    assert_eq!(get(address, "/"), "probe\n");

    for broken in ["exit 1", "echo not Wasm > app.wasm"] {
        save(&script, broken.as_bytes());
        process.wait_for("error: ");
        assert_eq!(get(address, "/"), "probe\n");
    }

    save(&script, copy("hello-http.wasm").as_bytes());
    process.wait_for("app is ready");
    cluster.poll(|| Some(get(address, "/")).filter(|body| body.starts_with("Hello")).ok_or("old version".to_owned()));
}
