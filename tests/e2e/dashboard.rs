//! `coracle dashboard`. The checks in the browser are in `src/cmd/dashboard/web/test`.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use rustix::process::Signal;

use crate::{
    admin::{Admin, kubectl_path},
    cluster::{Cluster, coracle, isolate_from_host, root},
    network::lab::Lab,
    process::start_and_wait,
};

/// Runs a script of the page's `package.json` with `npm`, against the cluster in `data`.
fn run_in_chromium(npm: Command, script: &str, data: &Path, admin: &Admin) {
    let web = root().join("src/cmd/dashboard/web");
    let playwright = web.join("node_modules/playwright-core");
    assert!(playwright.exists(), "{} is missing: `scripts/setup.sh test-full` fetches it", playwright.display());

    let output = isolate_from_host(npm)
        .args(["run", script, "--silent"])
        .current_dir(web)
        .env("PATH", test_support::path_with_tools())
        .env("TEST_BINARY", env!("CARGO_BIN_EXE_coracle"))
        .env("TEST_KUBECTL", kubectl_path())
        .env("TEST_DATA_DIR", data)
        .output()
        .expect("run npm");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && out.contains("pass "), "{out}{err}{}", admin.last_logs());
}

#[test]
fn dashboard_works_in_chromium() {
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    run_in_chromium(Command::new("npm"), "test", cluster.data(), &cluster);
}

#[test]
fn dashboard_of_a_hub_with_three_nodes_works_in_chromium() {
    let Some(lab) = Lab::up(3, &[]) else { return };
    lab.import("probe-http.wasm", "coracle.local/probe-http:v1");
    lab.import("probe.wasm", "coracle.local/probe:v1");

    let mut npm = lab.node(0).command("npm");
    npm.env("TEST_LINUX_IMAGE", lab.linux_image()).env("TEST_SERVER_PID", lab.pid(0).to_string());
    run_in_chromium(npm, "test:hub", &lab.data(0), &lab);
}

#[test]
fn browser_is_opened_without_the_token_in_its_arguments() {
    let mut cluster = Cluster::server();
    let dashboard = |cluster: &Cluster| {
        let mut command = coracle();
        command.args(["dashboard", "--data-dir"]).arg(cluster.data());
        command
    };

    // A link, because executing a file that this process has just written can fail with ETXTBSY.
    let tools = tempfile::tempdir().expect("create directory");
    std::os::unix::fs::symlink(root().join("tests/e2e/dashboard-xdg-open.sh"), tools.path().join("xdg-open"))
        .expect("create link");
    let arguments_file = tools.path().join("arguments");
    let mut command = dashboard(&cluster);
    command.env("PATH", tools.path()).env("DISPLAY", ":0").env("ARGUMENTS_FILE", &arguments_file);
    let process = start_and_wait(command, &tools.path().join("log"), "http://127.0.0.1:");

    let redirect = cluster.poll(|| {
        let text = fs::read_to_string(&arguments_file).unwrap_or_default();
        text.strip_suffix('\n').map(str::to_owned).ok_or(text)
    });
    let mode = fs::metadata(&redirect).map(|file| file.permissions().mode());
    let content = fs::read_to_string(&redirect);
    assert!(process.stop_with(Signal::TERM).success());

    assert_eq!(mode.expect("the argument is a file") & 0o777, 0o600);
    assert!(content.expect("read the file").contains("/#token="));
    assert!(!fs::exists(&redirect).expect("check the file"), "{redirect} was not removed");

    cluster.kill();
    let output = dashboard(&cluster).output().expect("run command");
    assert!(String::from_utf8_lossy(&output.stderr).contains("is the cluster running?"), "{output:?}");
}
