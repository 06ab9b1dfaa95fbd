//! Whoever dies while pods come and go: what should run runs, and nothing is left over.
//!
//! A round makes Pods of each kind and deletes them again. Once during either, at some moment, the runtime, the agent or a
//! Pod's helper are killed, also together. The moments are a seed's; what exactly is under way then is not.

use std::{
    env,
    net::{IpAddr, SocketAddr},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    cluster::{Cluster, DEADLINE},
    http, linux,
    registry::Registry,
};

/// Making the Pods, kubectl included, takes about so long, and deleting them half of it.
const MAKING: Duration = Duration::from_millis(1000);
/// What serves the word that all Pods have in a volume.
const SERVING: [(&str, u16, &str); 4] =
    [("linux", 8080, "/"), ("wasm", 8080, "/cat/words/word"), ("mixed", 8080, "/cat/words/word"), ("mixed", 9090, "/")];

#[test]
fn whoever_dies_what_should_run_runs_and_nothing_is_left() {
    rounds(1, 3);
}

#[test]
#[ignore = "takes minutes; CONTRIBUTING.md says how it is run"]
fn many() {
    let given = |name: &str| -> Option<u64> { env::var(name).ok().map(|text| text.parse().expect("a number")) };
    rounds(given("CORACLE_DEATHS_SEED").unwrap_or(1), given("CORACLE_DEATHS_ROUNDS").unwrap_or(200));
}

/// Round n of a seed is the first one of seed + n.
#[expect(clippy::print_stdout, reason = "what repeats a failure")]
fn rounds(seed: u64, count: u64) {
    test_support::require_root!();
    let registry = Registry::start();
    let mut cluster = Cluster::split_with(&["--insecure-registry", registry.host()]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let manifest = cluster.data().join("pods.yaml");
    std::fs::write(&manifest, pods(&registry.image())).expect("written");
    let make = |cluster: &Cluster| begin(cluster, &["apply", "-f", &manifest.display().to_string()]);
    let delete = |cluster: &Cluster| begin(cluster, &["delete", "pod", "--all", "--timeout=60s"]);

    // Once in peace, so that the images are there.
    succeeded(&cluster, make(&cluster));
    all_serve(&cluster);
    succeeded(&cluster, delete(&cluster));
    linux::nothing_is_left(&cluster);
    let files = cluster.traces().expect("it has a runtime").files();

    for seed in seed..seed + count {
        let (mut random, begun) = (StdRng::seed_from_u64(seed), Instant::now());
        let making = make(&cluster);
        let first = strike(&mut cluster, &mut random, MAKING);
        println!("seed {seed}: while Pods were made, {first}");
        succeeded(&cluster, making);
        all_serve(&cluster);
        let deleting = delete(&cluster);
        let second = strike(&mut cluster, &mut random, MAKING / 2);
        println!("seed {seed}: while they were deleted, {second}");
        succeeded(&cluster, deleting);
        linux::nothing_is_left(&cluster);
        let left = || &cluster.traces().expect("it has a runtime").files() - &files;
        until(&cluster, "no file is left", || left().is_empty().then_some(()).ok_or_else(|| format!("{:#?}", left())));
        println!("seed {seed}: {:?}", begun.elapsed());
    }
}

/// A Pod of processes, one of a guest, and one of both. They end as soon as they are told.
fn pods(image: &str) -> String {
    let serve = |port: u16| format!("trap exit TERM; httpd -f -p {port} -h /words & wait");
    let mounts = "volumeMounts: [{name: words, mountPath: /words}, {name: own, mountPath: /own}]";
    let volumes = "  volumes:\n  - {name: words, configMap: {name: words}}\n  - {name: own, emptyDir: {}}\n";
    let guest = format!("  - name: guest\n    image: coracle.local/probe-http:v1\n    {mounts}\n");
    let linux = linux::pod("linux", image, "Always", &serve(8080), &format!("    {mounts}\n{volumes}"));
    let mixed = linux::pod("mixed", image, "Always", &serve(9090), &format!("    {mounts}\n{guest}{volumes}"));
    let wasm = format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: wasm}}\nspec:\n  containers:\n{guest}{volumes}");
    let words = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: words}\ndata: {word: a word, index.html: a word}\n";
    [words, &linux, &mixed, &wasm].join("---\n")
}

fn begin(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = cluster.kubectl_command(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("kubectl runs")
}

fn succeeded(cluster: &Cluster, kubectl: Child) {
    let output = kubectl.wait_with_output().expect("kubectl ends");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}{}", cluster.last_logs());
}

/// Kills somebody at some moment `within` that time, and waits until what cannot live on is dead. Returns what it did.
fn strike(cluster: &mut Cluster, random: &mut StdRng, within: Duration) -> String {
    let pause = within.mul_f64(random.random());
    let [with_helper, with_runtime, with_agent] = match random.random_range(0..6) {
        0 | 1 => [true, false, false],
        2 => [false, true, false],
        3 => [false, false, true],
        4 => [true, true, false],
        _ => [true, true, true],
    };
    let choice: u32 = random.random();
    thread::sleep(pause);
    let traces = cluster.traces().expect("it has a runtime");
    let helpers = if with_helper { traces.helpers() } else { Vec::new() };
    let helper = (!helpers.is_empty()).then(|| helpers[choice as usize % helpers.len()]);
    let doomed = helper.map(|helper| traces.beside(helper)).unwrap_or_default();
    let victims = helper.into_iter().chain(with_runtime.then(|| cluster.runtime_pid()));
    let victims: Vec<String> = victims.map(|pid| pid.to_string()).collect();
    if !victims.is_empty() {
        // One that ends by itself meanwhile is no loss.
        Command::new("kill").arg("-9").args(&victims).output().expect("kill runs");
    }
    if with_agent {
        cluster.kill_agent();
        cluster.start_agent();
    }
    until(cluster, "without their helper containers end", || {
        let alive = traces.processes();
        let left: Vec<_> = doomed.iter().filter(|pid| alive.contains(pid)).collect();
        left.is_empty().then_some(()).ok_or_else(|| format!("{left:?}"))
    });
    let words = [(helper.is_some(), "a helper"), (with_runtime, "the runtime"), (with_agent, "the agent")];
    let words: Vec<_> = words.into_iter().filter(|(struck, _)| *struck).map(|(_, word)| word).collect();
    format!("after {pause:?}, killed: {}", words.join(", "))
}

fn all_serve(cluster: &Cluster) {
    until(cluster, "all Pods serve", || {
        let line = "jsonpath={range .items[*]}{.metadata.name} {.status.podIP}{\"\\n\"}{end}";
        let pods = cluster.kubectl(&["get", "pods", "-o", line]);
        SERVING.iter().try_for_each(|(pod, port, path)| {
            let address = pods.lines().filter_map(|line| line.split_once(' ')).find(|(name, _)| name == pod);
            let address = address.and_then(|(_, address)| address.parse::<IpAddr>().ok());
            let address = address.ok_or_else(|| format!("{pod} has no address"))?;
            match http::get(SocketAddr::new(address, *port), path) {
                Ok(answer) if answer.body == "a word" => Ok(()),
                other => Err(format!("{pod} {address}:{port} {other:?}")),
            }
        })
    });
}

fn until(cluster: &Cluster, what: &str, mut look: impl FnMut() -> Result<(), String>) {
    let begun = Instant::now();
    while let Err(seen) = look() {
        if begun.elapsed() > DEADLINE {
            let pods = cluster.kubectl(&["describe", "pods"]);
            panic!("not so: {what}: {seen}\n{pods}{}", cluster.last_logs());
        }
        thread::yield_now();
    }
}
