//! `coracle dashboard`. The checks in the browser are in `src/cmd/dashboard/web/test`.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use rustix::process::Signal;

use crate::{
    admin::kubectl_path,
    cluster::{Cluster, coracle, isolate_from_host, root},
    process::start_and_wait,
};

#[test]
fn dashboard_works_in_chromium() {
    let web = root().join("src/cmd/dashboard/web");
    let playwright = web.join("node_modules/playwright-core");
    assert!(playwright.exists(), "{} is missing: `scripts/setup.sh test-full` fetches it", playwright.display());

    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.import("probe.wasm", "coracle.local/probe:v1");

    let output = isolate_from_host(Command::new("npm"))
        .args(["test", "--silent"])
        .current_dir(web)
        .env("PATH", test_support::path_with_tools())
        .env("TEST_BINARY", env!("CARGO_BIN_EXE_coracle"))
        .env("TEST_KUBECTL", kubectl_path())
        .env("TEST_DATA_DIR", cluster.data())
        .output()
        .expect("run npm");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && out.contains("ok 1"), "{out}{err}{}", cluster.last_logs());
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
