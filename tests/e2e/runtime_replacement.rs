//! A restarted agent adopts a runtime with the same binary and settings, and replaces any other.

use std::{fs, path::Path, process::Command};

use crate::{
    cluster::{Cluster, isolate_from_host},
    manifest::Pod,
    registry::Registry,
};

const WEB: &str = "coracle.local/probe-http:v1";
const COMMAND: &str = "coracle.local/probe-sockets:v1";
const RESTARTS: &str = ".status.containerStatuses[0].restartCount";

fn start_wasm_pods(cluster: &Cluster) {
    cluster.import("probe-http.wasm", WEB);
    cluster.kubectl(&["run", "web", "--image", WEB]);
    cluster.import("probe-sockets.wasm", COMMAND);
    cluster.kubectl(&["run", "command", "--image", COMMAND, "--", "peer", "command", "8080"]);
    cluster.wait_for("condition=Ready", "pod/web");
    cluster.wait_for("condition=Ready", "pod/command");
}

fn wait_until_web_pod_serves(cluster: &Cluster) {
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["get", "--raw", "/api/v1/namespaces/default/pods/web:8080/proxy/"]);
        if output.stdout == b"probe\n" { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Restarts the agent from `binary` after `change`, and returns whether it replaced the runtime.
fn restart_agent(cluster: &mut Cluster, binary: &Path, change: impl FnOnce(&mut Cluster, &mut Command)) -> bool {
    let runtime = cluster.runtime_pid();
    let mut command = isolate_from_host(Command::new(binary));
    cluster.stop_agent();
    change(cluster, &mut command);
    cluster.start_agent_with(command);
    cluster.runtime_pid() != runtime
}

#[test]
fn changed_option_file_or_environment_replaces_the_runtime() {
    let binary = Path::new(env!("CARGO_BIN_EXE_coracle"));
    let ca = tempfile::NamedTempFile::new().expect("a temporary file");
    let mut cluster = Cluster::split_with(&["--registry-ca", ca.path().to_str().expect("UTF-8 path")]);
    start_wasm_pods(&cluster);

    assert!(!restart_agent(&mut cluster, binary, |cluster, _| cluster.add_arguments(&["--max-pods=50"])));
    cluster.wait_for("jsonpath={.status.capacity.pods}=50", "node/node");
    assert_eq!(cluster.field("pod/command", RESTARTS), "0");

    assert!(restart_agent(&mut cluster, binary, |cluster, _| cluster.add_arguments(&["--insecure-registry=a.test"])));
    let command_line = fs::read_to_string(format!("/proc/{}/cmdline", cluster.runtime_pid())).expect("the runtime");
    assert!(command_line.contains("a.test"), "{command_line}");
    cluster.wait_for(&format!("jsonpath={{{RESTARTS}}}=1"), "pod/command");
    wait_until_web_pod_serves(&cluster);
    assert_eq!(cluster.field("pod/web", RESTARTS), "0");

    assert!(restart_agent(&mut cluster, binary, |_, _| fs::write(ca.path(), "\n").expect("write succeeds")));
    assert!(restart_agent(&mut cluster, binary, |_, command| _ = command.env("NO_PROXY", "a.test")));
}

#[test]
fn upgrade_replaces_the_runtime_and_keeps_linux_containers() {
    test_support::require_root!();
    let registry = Registry::start();
    let mut cluster = Cluster::split_with(&["--insecure-registry", registry.host()]);
    start_wasm_pods(&cluster);
    cluster.apply(&Pod::shell("linux", &registry.image(), "Never", "echo kept > /tmp/state; sleep 600"));
    cluster.wait_for("condition=Ready", "pod/linux");

    let dir = tempfile::tempdir().expect("a temporary directory");
    let binary = dir.path().join("coracle");
    // Other processes write the file. A descriptor of this one would leak into the forks of other tests, and cause ETXTBSY.
    let install = |suffix: &str| {
        let script = r#"cp "$0" "$1.new" && printf %s "$2" >> "$1.new" && mv "$1.new" "$1""#;
        let mut command = Command::new("sh");
        command.args(["-c", script, env!("CARGO_BIN_EXE_coracle")]).arg(&binary).arg(suffix);
        assert!(command.status().expect("run sh").success());
    };
    assert!(!restart_agent(&mut cluster, &binary, |_, _| install("")), "a copy is the same binary");
    assert!(restart_agent(&mut cluster, &binary, |_, _| install("next release")));

    cluster.wait_for(&format!("jsonpath={{{RESTARTS}}}=1"), "pod/command");
    wait_until_web_pod_serves(&cluster);
    assert_eq!(cluster.field("pod/web", RESTARTS), "0");
    assert_eq!(cluster.kubectl(&["exec", "linux", "--", "cat", "/tmp/state"]), "kept\n");
    assert_eq!(cluster.field("pod/linux", RESTARTS), "0");
}

/// The runtime of `coracle up` stops Linux containers when it is terminated.
#[test]
fn replacing_the_runtime_of_a_killed_up_keeps_linux_containers() {
    test_support::require_root!();
    let registry = Registry::start();
    let mut cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    cluster.apply(&Pod::shell("linux", &registry.image(), "Never", "sleep 600"));
    cluster.wait_for("condition=Ready", "pod/linux");
    let runtime = cluster.runtime_pid();

    cluster.kill();
    cluster.add_arguments(&["--wasm-max-instances=20"]);
    cluster.start();

    assert_ne!(cluster.runtime_pid(), runtime);
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["exec", "linux", "--", "true"]);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}
