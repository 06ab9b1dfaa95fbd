//! kubectl with the admin kubeconfig, for all cluster fixtures.

use std::{
    collections::BTreeSet,
    fmt::{Debug, Display},
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::Arc,
    thread,
};

use nemesis::machines::namespaces::Network;
use serde_json::Value;

use crate::{
    network::lab::enter,
    poll::{TIMEOUT, poll},
    process::{StdoutLines, log_tail, output_with, stdout_or_stderr},
    read, watch,
};

/// As in Kubernetes, a new CRD has `conditions: null`, on which `kubectl wait --for=condition` fails. Wait for this first.
pub const CRD_HAS_STATUS: &str = "jsonpath={.status.acceptedNames.listKind}";

/// Saves about 30 % of kubectl's CPU time: Go runs on one core, and collects garbage only near the memory limit.
const GO_RUNTIME: [(&str, &str); 3] = [("GOMAXPROCS", "1"), ("GOGC", "off"), ("GOMEMLIMIT", "128MiB")];

/// The administrator's client of a cluster. The fixtures dereference to it.
#[derive(Clone)]
pub struct Admin {
    kubeconfig: PathBuf,
    /// Holds kubectl's discovery cache.
    home: PathBuf,
    /// The namespace in which kubectl runs, if it is not the caller's.
    network: Option<Arc<Network>>,
    /// The logs that failure messages quote.
    logs: Vec<PathBuf>,
}

impl Admin {
    pub fn new(kubeconfig: PathBuf, home: &Path) -> Self {
        Self { kubeconfig, home: home.to_owned(), network: None, logs: Vec::new() }
    }

    pub fn in_network(self, network: &Arc<Network>) -> Self {
        Self { network: Some(network.clone()), ..self }
    }

    pub fn with_logs(self, logs: impl IntoIterator<Item = PathBuf>) -> Self {
        Self { logs: logs.into_iter().collect(), ..self }
    }

    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = match &self.network {
            Some(network) => network.command(kubectl_path()),
            None => Command::new(kubectl_path()),
        };
        command.arg("--kubeconfig").arg(&self.kubeconfig).args(arguments).env("HOME", &self.home).envs(GO_RUNTIME);
        command
    }

    /// Returns a command that prints every version of `object` (`KIND/NAME`) in the format `output`. It watches a list, because for a
    /// single object kubectl drops an update that falls between its get and its watch.
    pub fn watch_command(&self, object: &str, output: &str) -> Command {
        let (kind, name) = object.split_once('/').expect("KIND/NAME");
        let selector = format!("--field-selector=metadata.name={name}");
        self.kubectl_command(&["get", kind, &selector, "--watch", "--request-timeout=60s", "-o", output])
    }

    /// Runs kubectl without checking its exit status.
    pub fn try_kubectl(&self, arguments: &[&str]) -> Output {
        self.try_kubectl_with(arguments, "")
    }

    /// Like [`Self::try_kubectl`], with `input` on stdin.
    pub fn try_kubectl_with(&self, arguments: &[&str], input: &str) -> Output {
        output_with(&mut self.kubectl_command(arguments), input)
    }

    /// Runs kubectl, asserts success and returns stdout.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        self.kubectl_with(arguments, "")
    }

    /// Like [`Self::kubectl`], with `input` on stdin.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> String {
        self.expect_success(arguments, &self.try_kubectl_with(arguments, input))
    }

    /// Returns the stdout of a command that must succeed, and otherwise panics with the logs.
    pub fn expect_success(&self, arguments: &[&str], output: &Output) -> String {
        stdout_or_stderr(output).unwrap_or_else(|stderr| {
            panic!("{arguments:?}: {}{stderr}{}", String::from_utf8_lossy(&output.stdout), self.last_logs())
        })
    }

    /// Runs `kubectl apply` on a manifest in YAML or JSON.
    pub fn apply(&self, manifest: &(impl Display + ?Sized)) -> String {
        self.kubectl_with(&["apply", "-f", "-"], &manifest.to_string())
    }

    /// Returns the object or list that `kubectl get` prints.
    pub fn get(&self, arguments: &[&str]) -> Value {
        if let Some(list) = self.on_client_thread(|| read::list(&self.kubeconfig, arguments)) {
            return list.unwrap_or_else(|error| panic!("failed to get {arguments:?}: {error}{}", self.last_logs()));
        }
        serde_json::from_str(&self.kubectl(&[&["get", "-o", "json"], arguments].concat())).expect("valid JSON")
    }

    /// Returns the value at a JSONPath of `object`.
    pub fn field(&self, object: &str, path: &str) -> String {
        if let Some(field) = self.on_client_thread(|| read::field(&self.kubeconfig, object, path)) {
            return field.unwrap_or_else(|error| panic!("failed to get {object}: {error}{}", self.last_logs()));
        }
        self.kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
    }

    /// Waits as `kubectl wait --for condition` does, and panics with the object's description and the logs on failure.
    pub fn wait_for(&self, condition: &str, object: &str) {
        let watched = self.on_client_thread(|| watch::wait_for(&self.kubeconfig, condition, object));

        let timeout = format!("--timeout={}s", TIMEOUT.as_secs());
        let result = match watched {
            Some(true) => return,
            Some(false) => Err("timed out".to_owned()),
            None => stdout_or_stderr(&self.try_kubectl(&["wait", "--for", condition, object, &timeout])),
        };
        if let Err(error) = result {
            let state = String::from_utf8_lossy(&self.try_kubectl(&["describe", object]).stdout).into_owned();
            panic!("{object} did not become {condition}: {error}\n{state}{}", self.last_logs());
        }
    }

    /// Waits until `crd/NAME` is served.
    pub fn wait_until_established(&self, crd: &str) {
        self.wait_for(CRD_HAS_STATUS, crd);
        self.wait_for("condition=Established", crd);
    }

    /// Waits until each string is a substring of some event, formatted as `OBJECT REASON: MESSAGE`.
    ///
    /// Events are written asynchronously, after the change that they report, so a single list could miss them.
    pub fn wait_for_events(&self, events: &[&str]) {
        self.watch_events(events.iter().copied().collect(), |event, line| line.contains(*event));
    }

    /// Watches events until every item of `missing` has matched one, formatted as `OBJECT REASON: MESSAGE`.
    pub fn watch_events<T: Debug + Ord>(&self, mut missing: BTreeSet<T>, matches: impl Fn(&T, &str) -> bool) {
        let template = "jsonpath={.involvedObject.name} {.reason}: {.message}{\"\\n\"}";
        let timeout = format!("--request-timeout={}s", TIMEOUT.as_secs());
        let mut lines =
            StdoutLines::spawn(self.kubectl_command(&["get", "events", "--watch", &timeout, "-o", template]));

        let mut received = Vec::new();
        while !missing.is_empty() {
            let Some(line) = lines.next() else { break };
            missing.retain(|event| !matches(event, &line));
            received.push(line);
        }

        assert!(
            missing.is_empty(),
            "missing events {missing:?}, received:\n{}{}",
            received.join("\n"),
            self.last_logs()
        );
    }

    /// Retries `attempt` until it succeeds. Panics with its last error and the logs after [`TIMEOUT`].
    pub fn poll<T>(&self, attempt: impl FnMut() -> Result<T, String>) -> T {
        poll(TIMEOUT, attempt).unwrap_or_else(|error| panic!("timed out: {error}{}", self.last_logs()))
    }

    /// Returns the tail of each log, for failure messages.
    pub fn last_logs(&self) -> String {
        self.logs.iter().map(|log| log_tail(log)).collect()
    }

    /// Runs `work` on a new thread in kubectl's network namespace.
    fn on_client_thread<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match &self.network {
            Some(network) => enter(network, work),
            // The caller may be an async task, which cannot block on another runtime.
            None => thread::scope(|scope| scope.spawn(work).join().expect("join thread")),
        }
    }
}

/// Returns the path of the kubectl that `scripts/setup.sh test` installs.
pub fn kubectl_path() -> PathBuf {
    test_support::tool("kubectl")
}
