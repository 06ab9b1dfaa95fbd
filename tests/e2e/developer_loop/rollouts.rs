//! Health checks, and `restart`, `history` and `rollback` after good, failed and interrupted rollouts.

use std::{fs, net::SocketAddr, process::Command, time::Duration};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Process, address, cli, expect_exit, get, laptop_access::grant, run, traffic::Traffic};
use crate::{
    cluster::{Cluster, guest},
    http, linux,
    ports::{free_node_port, free_port},
};

const DEPLOYMENT: &str = "deployment/shop";

/// The app `shop`, whose version is its variable `VERSION`.
struct Shop {
    cluster: Cluster,
    node_port: String,
}

impl Shop {
    fn new() -> Self {
        Self { cluster: Cluster::up(), node_port: free_node_port().to_string() }
    }

    fn command(&self, version: &str, health: &str, arguments: &[&str]) -> Command {
        let version = format!("VERSION={version}");
        let mut command = run(&self.cluster, &guest("probe-http.wasm"), arguments);
        command.args(["-d", "--name", "shop", "--env", &version, "--health", health]);
        if !arguments.contains(&"--host") {
            command.args(["--node-port", &self.node_port]);
        }
        command
    }

    fn deploy(&self, version: &str, arguments: &[&str]) -> SocketAddr {
        address(&expect_exit(0, &mut self.command(version, "/", arguments)).0)
    }

    /// Leaves the Deployment with a version that traps, as a closed laptop does.
    fn abandon_bad_version(&self) {
        let process = Process::spawn(self.command("bad", "/trap", &[]));
        process.wait_for("Starting ");
        drop(process);
    }

    fn succeed(&self, arguments: &[&str]) -> String {
        expect_exit(0, &mut cli(&self.cluster, arguments)).0
    }

    fn variable(&self, name: &str) -> String {
        let path = format!(".spec.template.spec.containers[0].env[?(@.name==\"{name}\")].value");
        self.cluster.field(DEPLOYMENT, &path)
    }

    /// Returns `NUMBER STATUS` for each revision.
    fn history(&self) -> Vec<String> {
        let entries: Vec<Value> = serde_json::from_str(&self.succeed(&["history", "shop", "-o", "json"])).unwrap();
        entries.iter().map(|entry| format!("{} {}", entry["revision"], entry["status"].as_str().unwrap())).collect()
    }
}

#[test]
fn version_that_traps_is_undone_without_a_failed_request() {
    let shop = Shop::new();
    let address = shop.deploy("1", &["--replicas", "2"]);
    let traffic = Traffic::start(address, "/echo", Duration::from_millis(10));

    // This version would also remove a replica and the node port.
    let (_, stderr) = expect_exit(1, &mut shop.command("2", "/trap", &["--host", "shop.example"]));
    for part in ["failed its health check: GET /trap returned 500", "wasm trap", "Restored the previous version"] {
        assert!(stderr.contains(part), "{part}: {stderr}");
    }
    assert_eq!(shop.variable("VERSION"), "1");
    assert_eq!(shop.cluster.field(DEPLOYMENT, ".spec.replicas"), "2");
    assert_eq!(shop.cluster.kubectl(&["get", "ingresses", "-o", "name"]), "");
    assert_eq!(shop.history(), ["2 failed", "3 current"]);

    shop.succeed(&["restart", "shop"]);
    shop.succeed(&["scale", "shop", "1"]);
    traffic.wait_for_progress();
    traffic.stop();
    assert_eq!(get(address, "/env/VERSION"), "1");
}

#[test]
fn next_command_sees_the_deployment_as_finished() {
    let shop = Shop::new();
    shop.deploy("1", &["--replicas", "3"]);

    shop.deploy("2", &["--replicas", "2"]);
    assert!(shop.succeed(&["status", "shop"]).starts_with("shop: 2/2 ready\n"));
    shop.deploy("3", &[]);
    assert_eq!(shop.history(), ["1 replaced", "2 replaced", "3 current"]);
}

#[test]
fn failed_first_deployment_is_retried_with_new_pods() {
    let shop = Shop::new();
    let fail = || {
        expect_exit(1, &mut shop.command("1", "/trap", &[]));
        shop.cluster.kubectl(&["get", "pods", "-o", "name"])
    };
    let first = fail();
    assert!(fail().lines().any(|pod| pod != first.trim()), "no Pod has replaced {first}");

    assert_eq!(get(shop.deploy("2", &[]), "/env/VERSION"), "2");
    assert_eq!(shop.history(), ["1 failed", "2 current"]);
}

#[test]
fn abandoned_first_deployment_is_no_target_for_a_rollback() {
    let shop = Shop::new();
    shop.abandon_bad_version();
    shop.cluster.poll(|| if shop.history().is_empty() { Err("no revision".to_owned()) } else { Ok(()) });
    shop.deploy("1", &[]);

    let (_, stderr) = expect_exit(1, &mut cli(&shop.cluster, &["rollback", "shop"]));
    assert!(stderr.contains("shop has no earlier revision"), "{stderr}");
}

#[test]
fn interrupted_redeployment_does_not_advise_deleting_the_app() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    let process = Process::spawn(shop.command("2", "/sleep/600000", &[]));
    process.wait_for("Starting ");

    let Process { child, lines } = process;
    assert_eq!(child.stop_with(Signal::INT).code(), Some(130));
    let output = lines.iter().collect::<Vec<_>>().join("\n");
    assert!(output.contains("continues in the cluster") && !output.contains("coracle delete"), "{output}");
}

#[test]
fn scale_outside_the_bounds_of_an_autoscaler_is_rejected() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    shop.cluster.kubectl(&["autoscale", DEPLOYMENT, "--min=1", "--max=2"]);

    let (_, stderr) = expect_exit(1, &mut cli(&shop.cluster, &["scale", "shop", "3"]));
    assert!(stderr.contains("an autoscaler keeps shop at 1 to 2 replicas"), "{stderr}");
    let (_, stderr) = expect_exit(0, &mut cli(&shop.cluster, &["scale", "shop", "1"]));
    assert!(stderr.contains("warning: shop is autoscaled"), "{stderr}");
}

#[test]
fn missing_health_path_is_reported_with_its_body() {
    let shop = Shop::new();
    let (_, stderr) = expect_exit(1, &mut shop.command("1", "/healthz", &[]));

    assert!(stderr.contains("GET /healthz returned 404: unknown path; set `health`"), "{stderr}");
}

#[test]
fn commands_after_an_abandoned_rollout_keep_the_version_that_serves() {
    let shop = Shop::new();
    let address = shop.deploy("1", &[]);

    for arguments in [&["scale", "shop", "2"][..], &["restart", "shop"], &["rollback", "shop"]] {
        shop.abandon_bad_version();
        shop.succeed(arguments);
        assert_eq!(shop.variable("VERSION"), "1", "{arguments:?}");
    }

    shop.abandon_bad_version();
    expect_exit(1, &mut shop.command("worse", "/status/500", &[]));
    assert_eq!(shop.variable("VERSION"), "1");
    assert_eq!(get(address, "/env/VERSION"), "1");
}

#[test]
fn rollback_skips_restarts_and_failed_versions() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    shop.deploy("2", &[]);
    expect_exit(1, &mut shop.command("3", "/trap", &[]));
    shop.succeed(&["restart", "shop"]);

    shop.succeed(&["rollback", "shop"]);
    assert_eq!(shop.variable("VERSION"), "1");
    shop.succeed(&["rollback", "shop", "--to", "2"]);
    assert_eq!(shop.variable("VERSION"), "2");

    let (_, stderr) = expect_exit(1, &mut cli(&shop.cluster, &["rollback", "shop", "--to", "3"]));
    assert!(stderr.contains("failed its health check"), "{stderr}");
    assert_eq!(shop.variable("VERSION"), "2");
    let (_, stderr) = expect_exit(1, &mut cli(&shop.cluster, &["rollback", "shop", "--to", "99"]));
    assert!(stderr.contains("shop has no revision 99"), "{stderr}");
}

#[test]
fn rollback_skips_versions_that_trapped_or_were_rolled_back() {
    let shop = Shop::new();
    let fail_request = |version: &str, path, count: &str| {
        let address = shop.deploy(version, &[]);
        shop.cluster.poll(|| Some(get(address, "/env/VERSION")).filter(|it| it != version).map_or(Ok(()), Err));
        assert!(http::get(address, path).expect("get response").code >= 500);
        shop.cluster.wait_for_events(&[count]);
    };
    fail_request("1", "/status/503", "5xx responses: 1");
    fail_request("2", "/trap", "traps: 1");
    shop.deploy("3", &[]);
    // Events expire.
    shop.cluster.kubectl(&["delete", "events", "--field-selector=reason=RequestsFailed"]);
    shop.succeed(&["restart", "shop"]);

    shop.succeed(&["rollback", "shop"]);
    assert_eq!(shop.variable("VERSION"), "1");
    assert_eq!(shop.history(), ["2 failed", "3 failed", "4 failed", "5 current"]);
    let (_, stderr) = expect_exit(1, &mut cli(&shop.cluster, &["rollback", "shop"]));
    assert!(stderr.contains("the earlier revisions of shop have failed"), "{stderr}");
}

#[test]
fn deployment_removes_what_a_rollback_brought_back() {
    let shop = Shop::new();
    shop.deploy("1", &["--env", "OLD=1"]);
    shop.deploy("2", &[]);
    shop.succeed(&["rollback", "shop"]);
    assert_eq!(shop.variable("OLD"), "1");

    shop.deploy("3", &[]);
    assert_eq!(shop.variable("OLD"), "");
}

#[test]
fn unchanged_deployment_after_a_restart_does_not_roll() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    shop.succeed(&["restart", "shop"]);

    shop.deploy("1", &[]);
    assert_eq!(shop.history(), ["1 replaced", "2 current"]);
}

#[test]
fn failed_deployment_leaves_a_newer_one_alone() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    // Each probe outlasts its timeout, so this rollout is still waiting when the next one starts.
    let slow = Process::spawn(shop.command("2", "/sleep/600000", &[]));
    slow.wait_for("Startup probe failed");

    shop.deploy("3", &[]);
    slow.wait_for("error: ");
    assert_eq!(shop.variable("VERSION"), "3");
}

#[test]
fn missing_namespace_is_created() {
    let shop = Shop::new();
    let (_, stderr) = expect_exit(0, &mut shop.command("1", "/", &["-n", "staging"]));

    assert!(stderr.contains("Created namespace staging"), "{stderr}");
}

#[test]
fn host_of_another_app_stops_a_deployment_before_any_change() {
    let port = free_port().to_string();
    let cluster = Cluster::up_with(&["--ingress-http-port", &port, "--ingress-https-port", "0"]);
    let deploy = |name| run(&cluster, &guest("probe-http.wasm"), &["-d", "--name", name, "--host", "shop.test"]);
    expect_exit(0, &mut deploy("shop"));

    let (_, stderr) = expect_exit(1, &mut deploy("store"));
    assert!(stderr.contains("host shop.test is served by shop"), "{stderr}");
    assert_eq!(cluster.kubectl(&["get", "deployments,services,ingresses", "-l", "coracle.dev/app=store"]), "");

    // This user cannot see the other app.
    let ana = grant(&cluster, "ana", "--namespace=team");
    let deploy_to = |host| {
        let mut command = run(&cluster, &guest("probe-http.wasm"), &["-d", "--host", "team.test", "--host", host]);
        command.env("KUBECONFIG", &ana);
        command
    };
    expect_exit(0, &mut deploy_to("free.test"));
    let (_, stderr) = expect_exit(1, &mut deploy_to("shop.test"));
    assert!(stderr.contains("host shop.test is served by another namespace"), "{stderr}");
    let hosts = cluster.kubectl(&["get", "ingresses", "-n", "team", "-o", "jsonpath={.items[*].spec.rules[*].host}"]);
    assert_eq!(hosts, "team.test free.test");
}

#[test]
fn restarts_do_not_push_a_version_out_of_the_history() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    shop.cluster.kubectl(&["patch", DEPLOYMENT, "-p", r#"{"spec": {"revisionHistoryLimit": 3}}"#]);
    shop.deploy("2", &[]);
    for _ in 0..5 {
        shop.succeed(&["restart", "shop"]);
    }

    shop.succeed(&["rollback", "shop"]);
    assert_eq!(shop.variable("VERSION"), "1");
}

#[test]
fn deployment_keeps_placement_and_names_the_other_additions_that_it_removes() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    let addition = json!({"nodeSelector": {"kubernetes.io/hostname": "node"}, "volumes": [{"name": "cache"}]});
    shop.cluster.kubectl(&["patch", DEPLOYMENT, "-p", &json!({"spec": {"template": {"spec": addition}}}).to_string()]);

    let (_, stderr) = expect_exit(0, &mut shop.command("1", "/", &[]));
    assert!(stderr.contains("added to the Pods: nodeSelector"), "{stderr}");
    assert!(stderr.contains("removes the volume cache"), "{stderr}");
    let spec = &shop.cluster.get(&[DEPLOYMENT])["spec"]["template"]["spec"];
    assert_eq!([&spec["nodeSelector"], &spec["volumes"]], [&addition["nodeSelector"], &Value::Null]);
}

#[test]
fn history_shows_who_deployed_which_commit() {
    let shop = Shop::new();
    let dir = tempfile::tempdir().unwrap();
    let project = format!("name = 'shop'\nbuild.output = '{}'", guest("probe-http.wasm").display());
    fs::write(dir.path().join("coracle.toml"), project).unwrap();
    let script = "git init -q && git add . && git -c user.name=A -c user.email=a@example.com commit -qm 'Add a shop'";
    expect_exit(0, Command::new("sh").args(["-c", script]).current_dir(dir.path()));
    expect_exit(0, run(&shop.cluster, dir.path(), &["-d", "--node-port", &shop.node_port]).env("USER", "ana"));
    expect_exit(0, cli(&shop.cluster, &["restart", "shop"]).env("USER", "ben"));
    shop.cluster.kubectl(&["set", "env", DEPLOYMENT, "A=1"]);
    shop.cluster.kubectl(&["rollout", "status", DEPLOYMENT]);

    let entries: Vec<Value> = serde_json::from_str(&shop.succeed(&["history", "shop", "-o", "json"])).unwrap();
    for (entry, author) in entries.iter().zip(["ana as ", "ben as "]) {
        assert!(entry["author"].as_str().unwrap().starts_with(author), "{entry}");
        assert!(entry["commit"].as_str().unwrap().ends_with(" Add a shop"), "{entry}");
    }
    assert_eq!(entries[2]["author"], Value::Null, "kubectl records no author");
}

#[test]
fn linux_app_must_listen_and_has_no_replicated_database() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let node_port = free_node_port().to_string();
    let deploy = |script: &str, arguments: &[&str]| {
        let mut command = cli(&cluster, &["deploy", &image, "--name", "shop", "--node-port", &node_port]);
        command.args(arguments).args(["--", "sh", "-c", &format!("trap exit TERM; {script} & wait")]);
        command
    };
    // A Wasm app would fail after five probes.
    let slow_server = "sleep 7; mkdir /www; echo one >/www/index.html; httpd -f -p 8080 -h /www";
    let address = address(&expect_exit(0, &mut deploy(slow_server, &["--health", "/"])).0);
    assert_eq!(get(address, "/"), "one\n");
    let (status, _) = expect_exit(0, &mut cli(&cluster, &["status", "shop"]));
    assert!(status.contains("deleted with their container") && !status.contains("SQLite"), "{status}");

    let (_, stderr) = expect_exit(1, &mut deploy("sleep 600", &["--timeout", "3"]));
    assert!(stderr.contains("Restored the previous version"), "{stderr}");

    let migrations = tempfile::tempdir().unwrap();
    fs::write(migrations.path().join("1_t.sql"), "CREATE TABLE t (x);").unwrap();
    let (_, stderr) = expect_exit(1, &mut deploy(slow_server, &["--migrations", migrations.path().to_str().unwrap()]));
    assert!(stderr.contains("is a Linux container, which cannot have `migrations`"), "{stderr}");
    assert_eq!(get(address, "/"), "one\n");
}

#[test]
fn rollback_to_a_revision_without_its_service_is_rejected() {
    let shop = Shop::new();
    shop.deploy("1", &[]);
    let port = free_port().to_string();
    let arguments = ["-d", "--name", "shop", "--host-network", "--port", &port];
    expect_exit(0, &mut run(&shop.cluster, &guest("probe-http.wasm"), &arguments));

    let (_, stderr) = expect_exit(1, &mut cli(&shop.cluster, &["rollback", "shop"]));
    assert!(stderr.contains("revision 1 needs a Service"), "{stderr}");
}

#[test]
fn release_command_has_ended_when_its_timeout_is_reported() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut deploy = cli(&cluster, &["deploy", &image, "--name", "shop", "--release-command", "sleep 600"]);
    expect_exit(1, deploy.args(["--timeout", "8"]));

    let running = "jsonpath={.items[*].status.containerStatuses[*].state.running}";
    assert_eq!(cluster.kubectl(&["get", "pods", "-o", running]), "");
}
