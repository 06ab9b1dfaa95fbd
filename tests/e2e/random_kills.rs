//! Kills node components while Pods are created and deleted, and checks that the Pods recover and nothing leaks.
//!
//! Each round creates and deletes Pods of every kind. During each phase it kills the runtime, the agent, a Pod's shim
//! or a combination. The seed determines the delay, but not which operation is in progress at that moment.

use std::{
    env,
    net::{IpAddr, SocketAddr},
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use rustix::process::Signal;

use crate::{
    cluster::Cluster,
    http, linux,
    manifest::Pod,
    poll::{TIMEOUT, poll},
    process::signal,
    registry::Registry,
};

/// Approximate time to create the Pods, including kubectl. Deleting them takes half as long.
const CREATE_DURATION: Duration = Duration::from_millis(1000);
/// Pod, port and path of each endpoint that serves the content of the shared ConfigMap.
const ENDPOINTS: [(&str, u16, &str); 4] =
    [("linux", 8080, "/"), ("wasm", 8080, "/cat/words/word"), ("mixed", 8080, "/cat/words/word"), ("mixed", 9090, "/")];

#[test]
fn pods_recover_from_random_kills_without_leaks() {
    run_rounds(1, 3);
}

#[test]
#[ignore = "takes minutes; see docs/internals/testing.md"]
fn soak() {
    let env_number =
        |name: &str| -> Option<u64> { env::var(name).ok().map(|text| text.parse().expect("valid number")) };
    run_rounds(env_number("CORACLE_DEATHS_SEED").unwrap_or(1), env_number("CORACLE_DEATHS_ROUNDS").unwrap_or(200));
}

/// Runs `count` rounds. Round `n` uses `seed + n`, so it can be reproduced on its own.
#[expect(clippy::print_stdout, reason = "prints the seed that reproduces a failure")]
fn run_rounds(seed: u64, count: u64) {
    test_support::require_root!();
    let registry = Registry::start();
    let mut cluster = Cluster::split_with(&["--insecure-registry", registry.host()]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let manifest = cluster.data().join("pods.yaml");
    std::fs::write(&manifest, pods(&registry.image())).expect("write data");
    let create = |cluster: &Cluster| spawn_kubectl(cluster, &["apply", "-f", &manifest.display().to_string()]);
    let delete = |cluster: &Cluster| spawn_kubectl(cluster, &["delete", "pod", "--all", "--timeout=60s"]);

    // Run once without faults to pull the images.
    assert_success(&cluster, create(&cluster));
    wait_until_serving(&cluster);
    assert_success(&cluster, delete(&cluster));
    linux::wait_for_cleanup(&cluster);
    let files = cluster.host_resources().expect("runtime has started").files();

    for seed in seed..seed + count {
        let mut random = StdRng::seed_from_u64(seed);
        let started = Instant::now();
        let creating = create(&cluster);
        let first = kill_at_random(&mut cluster, &mut random, CREATE_DURATION);
        println!("seed {seed}: while creating Pods, {first}");
        assert_success(&cluster, creating);

        wait_until_serving(&cluster);
        let deleting = delete(&cluster);
        let second = kill_at_random(&mut cluster, &mut random, CREATE_DURATION / 2);
        println!("seed {seed}: while deleting Pods, {second}");
        assert_success(&cluster, deleting);

        linux::wait_for_cleanup(&cluster);
        let left = || &cluster.host_resources().expect("runtime has started").files() - &files;
        wait_until(&cluster, "all Pod files are removed", || {
            left().is_empty().then_some(()).ok_or_else(|| format!("{:#?}", left()))
        });
        println!("seed {seed}: {:?}", started.elapsed());
    }
}

/// Returns a Linux Pod, a Wasm Pod and a mixed Pod, all of which exit immediately on SIGTERM.
fn pods(image: &str) -> String {
    let serve = |port: u16| format!("trap exit TERM; httpd -f -p {port} -h /words & wait");
    let mounts = "volumeMounts: [{name: words, mountPath: /words}, {name: own, mountPath: /own}]";
    let with_volumes =
        |pod: Pod| pod.container(mounts).volume("words", "configMap: {name: words}").volume("own", "emptyDir: {}");
    let guest = "coracle.local/probe-http:v1";
    let linux = with_volumes(Pod::shell("linux", image, "Always", &serve(8080)));
    let mixed = with_volumes(Pod::shell("mixed", image, "Always", &serve(9090))).add_container("guest", guest, mounts);
    let wasm = with_volumes(Pod::new("wasm", guest));
    let config_map =
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: words}\ndata: {word: a word, index.html: a word}\n";
    format!("{config_map}---\n{linux}---\n{mixed}---\n{wasm}")
}

fn spawn_kubectl(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = cluster.kubectl_command(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("run kubectl")
}

fn assert_success(cluster: &Cluster, kubectl: Child) {
    let output = kubectl.wait_with_output().expect("wait for kubectl");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}{}", cluster.last_logs());
}

/// Kills random components after a random delay of up to `within`. If a shim was killed, waits for its containers to
/// exit. Returns a description of the fault.
fn kill_at_random(cluster: &mut Cluster, random: &mut StdRng, within: Duration) -> String {
    let pause = within.mul_f64(random.random());
    let [kill_shim, kill_runtime, kill_agent] = match random.random_range(0..6) {
        0 | 1 => [true, false, false],
        2 => [false, true, false],
        3 => [false, false, true],
        4 => [true, true, false],
        _ => [true, true, true],
    };

    let choice: u32 = random.random();
    thread::sleep(pause);

    let host_resources = cluster.host_resources().expect("runtime has started");
    let shims = if kill_shim { host_resources.shims() } else { Vec::new() };
    let shim = (!shims.is_empty()).then(|| shims[choice as usize % shims.len()]);
    let pod_processes = shim.map(|shim| host_resources.pod_processes(shim)).unwrap_or_default();
    for pid in shim.into_iter().chain(kill_runtime.then(|| cluster.runtime_pid())) {
        // It may have exited on its own.
        let _ = signal(pid, Signal::KILL);
    }

    if kill_agent {
        cluster.kill_agent();
        cluster.start_agent();
    }

    wait_until(cluster, "containers exit after their shim is killed", || {
        let alive = host_resources.processes();
        let left: Vec<_> = pod_processes.iter().filter(|pid| alive.contains(pid)).collect();
        left.is_empty().then_some(()).ok_or_else(|| format!("{left:?}"))
    });

    let killed = [(shim.is_some(), "a shim"), (kill_runtime, "the runtime"), (kill_agent, "the agent")];
    let killed: Vec<_> = killed.into_iter().filter(|(is_killed, _)| *is_killed).map(|(_, name)| name).collect();
    format!("after {pause:?}, killed: {}", killed.join(", "))
}

fn wait_until_serving(cluster: &Cluster) {
    wait_until(cluster, "all Pods serve", || {
        let line = "jsonpath={range .items[*]}{.metadata.name} {.status.podIP}{\"\\n\"}{end}";
        let pods = cluster.kubectl(&["get", "pods", "-o", line]);
        ENDPOINTS.iter().try_for_each(|(pod, port, path)| {
            let address = pods.lines().filter_map(|line| line.split_once(' ')).find(|(name, _)| name == pod);
            let address = address.and_then(|(_, address)| address.parse::<IpAddr>().ok());
            let address = address.ok_or_else(|| format!("{pod} has no IP"))?;
            match http::get(SocketAddr::new(address, *port), path) {
                Ok(response) if response.body == "a word" => Ok(()),
                other => Err(format!("{pod} {address}:{port} {other:?}")),
            }
        })
    });
}

fn wait_until(cluster: &Cluster, what: &str, attempt: impl FnMut() -> Result<(), String>) {
    if let Err(error) = poll(TIMEOUT, attempt) {
        let pods = cluster.kubectl(&["describe", "pods"]);
        panic!("timed out waiting until {what}: {error}\n{pods}{}", cluster.last_logs());
    }
}
