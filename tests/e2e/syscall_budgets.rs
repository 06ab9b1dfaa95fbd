//! Budgets for the syscalls that a Wasm worker makes per request, counted with strace.
//!
//! A reused instance's request makes one read, one write and one `epoll_wait`, since guest threads poll for I/O after every time slice. A new
//! instance adds one `madvise`, which releases its memory. CPU accounting adds a `clock_gettime` if the last one is 200 µs old.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Command, Stdio},
};

use rustix::process::Signal;
use test_support::{Process, require_root};

use crate::{cluster::Cluster, http, manifest::Pod, process::try_run};

const REQUESTS: usize = 200;

/// Their number depends on how often a request is preempted, and so on the host's load. tokio wakes a thread with `write`, and a
/// preempted response is sent in parts.
const UNCOUNTED: &str = "futex,?epoll_wait,epoll_pwait,sched_yield,clock_gettime,clock_nanosleep,write,writev";

/// Counts the syscalls of all threads of `pid` by name, while `work` runs.
fn count_syscalls(pid: u32, work: impl FnOnce()) -> BTreeMap<String, usize> {
    let summary = tempfile::NamedTempFile::new().expect("create file");
    let mut command = Command::new("strace");
    command.args(["--follow-forks", "--summary-only", "--summary-columns=calls,name"]);
    command.arg(format!("--trace=!{UNCOUNTED}")).arg(format!("--attach={pid}")).arg("--output").arg(summary.path());

    let mut strace = Process::spawn(command.stderr(Stdio::piped()));
    let mut messages = BufReader::new(strace.stderr.take().expect("stderr is piped")).lines();
    let message = messages.next().expect("a message").expect("read stderr");
    assert!(message.contains(" attached"), "{message}");

    work();
    strace.stop_with(Signal::INT);

    let row = |line: &str| {
        let (calls, name) = line.trim().split_once(' ')?;
        Some((name.to_owned(), calls.parse().ok()?))
    };
    let summary = fs::read_to_string(summary.path()).expect("read the summary");
    summary.lines().filter(|line| !line.ends_with("total")).filter_map(row).collect()
}

/// Sends requests to `hello-http` on one connection. Rounding each syscall's average down leaves out the worker's periodic work.
#[track_caller]
fn assert_within_budget(requests_per_instance: u32, budget: usize) {
    let cluster = Cluster::up();
    let image = "coracle.local/hello-http:v1";
    cluster.import("hello-http.wasm", image);
    let reuse = format!("annotations: {{coracle.dev/requests-per-instance: '{requests_per_instance}'}}");
    cluster.apply(&Pod::http("p").image(image).metadata(reuse));
    cluster.wait_for("condition=Ready", "pod/p");
    let address = SocketAddr::new(cluster.field("pod/p", ".status.podIP").parse().expect("an IP"), 8080);
    let (response, _) = http::get_until_ok(address, "/");

    let counts = count_syscalls(cluster.worker_pid(), || {
        let urls = vec![format!("http://{address}/"); REQUESTS];
        let bodies = try_run(Command::new("curl").args(["--silent", "--show-error", "--noproxy", "*"]).args(urls));
        assert_eq!(bodies, Ok(response.body.repeat(REQUESTS)));
    });

    let per_request: usize = counts.values().map(|calls| calls / REQUESTS).sum();
    assert!((1..=budget).contains(&per_request), "{per_request} syscalls per request: {counts:?}");
}

#[test]
fn reused_instance_only_reads_its_request() {
    require_root!();

    assert_within_budget(10_000, 1);
}

#[test]
fn new_instance_adds_only_the_release_of_its_memory() {
    require_root!();

    assert_within_budget(1, 2);
}
