//! `coracle upgrade`. A test's release is a script that runs a hook and then the binary under test, with another setting for the
//! runtime, which is therefore replaced as in a real upgrade.

mod channel;
mod earlier_release;
mod failed_starts;
mod one_host;
mod several_hosts;
mod too_old;
mod triggers;

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use crate::{
    http,
    network::lab::{Lab, items},
};

const IMAGE: &str = "coracle.local/probe-http:v1";

/// Starts hosts that trust `release.key`, with a Pod on each behind an Ingress. `other.key` is a key that they do not trust.
fn start(servers: usize, agents: usize) -> Option<Lab> {
    start_with(servers, agents, |_| {})
}

/// Like [`start`], but calls `configure` before the hosts start.
fn start_with(servers: usize, agents: usize, configure: impl FnOnce(&mut Lab)) -> Option<Lab> {
    let mut lab = Lab::on_segments(&vec![10; servers + agents])?;
    lab.client.sh(&format!(
        "cd {}; for key in release other; do openssl ecparam -genkey -name prime256v1 -noout -out $key.key; done
        openssl pkey -in release.key -pubout -out release.pub",
        lab.dir().display()
    ));
    lab.servers = servers;
    lab.node_flags = vec![format!("--upgrade-key-file={}", lab.dir().join("release.pub").display())];
    configure(&mut lab);
    lab.start(&[]);

    lab.import("probe-http.wasm", IMAGE);
    for number in 1..=servers + agents {
        let name = format!("web-{number}");
        let on_node = format!(r#"--overrides={{"spec": {{"nodeName": "n{number}"}}}}"#);
        lab.kubectl(&["run", &name, "--image", IMAGE, "--port=8080", "--labels=app=web", &on_node]);
        lab.wait_for("condition=Ready", &format!("pod/{name}"));
    }
    lab.kubectl(&["expose", "pod/web-1", "--name=web"]);
    lab.kubectl(&["create", "ingress", "web", "--rule=/*=web:8080"]);

    lab.poll(|| {
        let status = status(&lab);
        let members = lab.coracle(0, &["member", "list"]);
        let is_ready = status.matches("enabled").count() == servers + agents && !members.contains("learner");
        if is_ready { Ok(()) } else { Err(status + &members) }
    });
    Some(lab)
}

/// Returns the binary of another commit that the environment `variable` names, or skips the test.
fn binary_in(variable: &str) -> Option<PathBuf> {
    let path = std::env::var_os(variable).unwrap_or_default();
    let reason = format!("requires {variable}; see `scripts/build-commit.sh`");
    let is_set = test_support::check_precondition(!path.is_empty(), format_args!("{reason}"));
    is_set.then(|| fs::canonicalize(path).expect("the binary exists"))
}

/// Writes a release that `key` has signed, and returns its package. The hook sees `$step`: `preflight`, `trial`, `start` or `command`.
fn release(lab: &Lab, version: &str, key: &str, hook: &str) -> PathBuf {
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let name = format!("coracle-{version}-linux-{architecture}");
    let dir = lab.dir().join(version);
    let script = dir.join(&name).join("bin/coracle");
    fs::create_dir_all(script.parent().expect("a parent")).expect("create directory");

    let text = format!(
        r#"#!/bin/sh
        case $1 in config) step=preflight ;; up | agent) step=start ;; *) step=command ;; esac
        [ -z "$CORACLE_UPGRADE_TRIAL" ] || step=trial
        {hook}
        NO_PROXY=release-{version} exec '{}' "$@""#,
        env!("CARGO_BIN_EXE_coracle")
    );
    fs::write(&script, text).expect("write script");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("change mode");

    lab.client.sh(&format!(
        "cd {}; tar -czf {name}.tar.gz {name}; sha256sum {name}.tar.gz >SHA256SUMS
        openssl dgst -sha256 -sign ../{key}.key SHA256SUMS | base64 >SHA256SUMS.sig",
        dir.display()
    ));
    dir.join(format!("{name}.tar.gz"))
}

/// Returns `coracle upgrade` as a workstation runs it.
fn upgrade_command(lab: &Lab) -> Command {
    upgrade_command_with(lab, &lab.data(0).join("admin.kubeconfig"))
}

fn upgrade_command_with(lab: &Lab, kubeconfig: &Path) -> Command {
    let mut command = lab.client.command("timeout");
    command.args(["400", env!("CARGO_BIN_EXE_coracle"), "upgrade", "--min-ready=1s", "--kubeconfig"]);
    command.arg(kubeconfig).current_dir(lab.dir());
    crate::cluster::isolate_from_host(command)
}

/// Returns stdout, or else all output.
fn upgrade(lab: &Lab, package: &Path, flags: &[&str]) -> Result<String, String> {
    let output = upgrade_command(lab).args(flags).arg(package).output().expect("run coracle");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(stdout) } else { Err(stdout + &String::from_utf8_lossy(&output.stderr)) }
}

fn status(lab: &Lab) -> String {
    let output = upgrade_command(lab).arg("--status").output().expect("run coracle");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn wait_for_status(lab: &Lab, text: &str) {
    lab.poll(|| Some(status(lab)).filter(|status| !status.contains(text)).map_or(Ok(()), Err));
}

/// Returns the version of the release that started a node's runtime, or `None` for the binary under test itself.
fn running_release(lab: &Lab, node: usize) -> Option<String> {
    let pid = fs::read_to_string(lab.data(node).join("agent/runtime/runtime.pid")).expect("read PID file");
    let environment = fs::read_to_string(format!("/proc/{}/environ", pid.trim())).expect("read environment");
    environment.split('\0').find_map(|entry| entry.strip_prefix("NO_PROXY=release-")).map(str::to_owned)
}

/// Runs `work`, while a client sends requests to the Ingress on each of `nodes`. None may fail.
fn under_traffic<T: Send>(lab: &Lab, nodes: usize, work: impl FnOnce() -> T + Send) -> T {
    let addresses = Vec::from_iter((0..nodes).map(|node| SocketAddr::from((lab.node(node).ipv4, 80))));
    for address in &addresses {
        lab.client.enter(|| http::get_until_ok(*address, "/"));
    }

    let is_done = AtomicBool::new(false);
    let send_requests = |address| {
        while !is_done.load(Ordering::Relaxed) {
            let response = http::get(address, "/");
            assert!(response.as_ref().is_ok_and(|it| it.code == 200), "{address}: {response:?}{}", lab.last_logs());
            thread::sleep(Duration::from_millis(20));
        }
    };
    thread::scope(|scope| {
        for address in addresses {
            scope.spawn(move || lab.client.enter(|| send_requests(address)));
        }
        let result = scope.spawn(work).join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs `work`, while a client creates ConfigMaps. None may fail or be lost.
fn under_writes<T: Send>(lab: &Lab, work: impl FnOnce() -> T + Send) -> T {
    let mut written = Vec::new();
    let result = thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            let name = format!("write-{:05}", written.len());
            lab.kubectl(&["create", "configmap", &name, "--namespace=kube-node-lease"]);
            written.push(name);
        }
        work.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });

    let stored = lab.get(&["configmaps", "--namespace=kube-node-lease"]);
    let stored = items(&stored).iter().filter_map(|map| map["metadata"]["name"].as_str());
    assert_eq!(Vec::from_iter(stored.filter(|name| name.starts_with("write-"))), written);
    result
}
