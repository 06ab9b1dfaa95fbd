//! Pods that run commands in their containers and compare the output with expected values.

use serde_json::json;

use super::checklist::Checklist;
use crate::cluster::Cluster;

/// A Pod that runs its checks and then exits.
pub struct CheckPod {
    name: &'static str,
    spec: String,
    containers: Vec<Container>,
}

struct Container {
    fields: String,
    checks: Vec<Check>,
    is_guest: bool,
}

/// A command and its expected output, which verify one upstream conformance test.
pub struct Check {
    case: String,
    command: String,
    expected: String,
}

/// Creates a check for the upstream test `case`. `command` is a shell command, and `expected` is its output with the
/// lines joined by spaces. JSONPath expressions in `expected`, such as `{.spec.nodeName}`, are evaluated against the
/// Pod.
pub fn check(case: impl Into<String>, command: impl Into<String>, expected: impl Into<String>) -> Check {
    Check { case: case.into(), command: command.into(), expected: expected.into() }
}

/// Shell functions available to checks. `file` prints a file's content and mode. `environ` greps the container's
/// environment, including names that are not valid shell variables.
const PRELUDE: &str = r#"file() { cat "$1"; echo; stat -Lc %a "$1"; }
environ() { tr '\0' '\n' < /proc/1/environ | grep "$1" | sort; }
exec 2>&1
"#;

impl CheckPod {
    /// Creates a Pod. `spec` is YAML with extra fields for its spec.
    pub fn new(name: &'static str, spec: impl Into<String>) -> Self {
        Self { name, spec: spec.into(), containers: Vec::new() }
    }

    /// Adds a Linux container named `c0`, `c1` and so on. `fields` holds extra entries for its YAML flow mapping.
    pub fn container(mut self, fields: impl Into<String>, checks: impl Into<Vec<Check>>) -> Self {
        self.containers.push(Container { fields: fields.into(), checks: checks.into(), is_guest: false });
        self
    }

    /// Adds a Wasm container with one check, whose command is the argument list for `probe` in `wasm-examples/testing`.
    pub fn guest(mut self, fields: impl Into<String>, check: Check) -> Self {
        self.containers.push(Container { fields: fields.into(), checks: vec![check], is_guest: true });
        self
    }

    /// Creates the Pod in the cluster. `image` must contain a shell.
    pub fn start(&self, cluster: &Cluster, image: &str) {
        let mut containers = String::new();
        let mut numbers = 0..;
        for (index, Container { fields, checks, is_guest }) in self.containers.iter().enumerate() {
            let numbered = checks.iter().zip(numbers.by_ref());
            containers += &if *is_guest {
                cluster.import("probe.wasm", "coracle.local/probe:v1");
                let render = |(check, number): (&Check, i32)| {
                    let arguments = &check.command;
                    format!("  - {{name: g{number}, image: 'coracle.local/probe:v1', args: {arguments}, {fields}}}\n")
                };
                numbered.map(render).collect::<String>()
            } else {
                let render = |(check, number): (&Check, i32)| format!("echo @{number}\n{}\necho\n", check.command);
                let command = json!(["sh", "-c", PRELUDE.to_owned() + &numbered.map(render).collect::<String>()]);
                format!("  - {{name: c{index}, image: '{image}', command: {command}, {fields}}}\n")
            };
        }

        cluster.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {}}}\nspec:\n  restartPolicy: Never\n  \
             terminationGracePeriodSeconds: 1\n  {}\n  containers:\n{containers}",
            self.name, self.spec,
        ));
    }

    /// Waits for the Pod to succeed and records the result of each check.
    pub fn verify(&self, cluster: &Cluster, checklist: &mut Checklist) {
        let pod = format!("pod/{}", self.name);
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", &pod);
        let checks: Vec<&Check> = self.containers.iter().flat_map(|container| &container.checks).collect();
        let templates: Vec<&str> = checks.iter().map(|check| check.expected.as_str()).collect();
        let rendered = cluster.kubectl(&["get", &pod, "-o", &format!("jsonpath={}", templates.join("\n"))]);
        let mut actual = vec![Vec::new(); checks.len()];
        let mut number: usize = 0;
        let logs = cluster.kubectl(&["logs", &pod, "--all-containers", "--prefix"]);

        // Split at the log prefix, which also follows output that has no trailing newline.
        for line in logs.split(&format!("[{pod}/")).skip(1) {
            let (container, text) = line.split_once("] ").unwrap_or_default();
            let guest = container.strip_prefix('g').and_then(|number| number.parse().ok());
            let text = text.trim_end();
            match text.strip_prefix('@').and_then(|number| number.parse().ok()) {
                Some(next) => number = next,
                None if text.is_empty() => {}
                None => actual[guest.unwrap_or(number)].push(text),
            }
        }

        for ((check, actual), rendered) in checks.iter().zip(actual).zip(rendered.split('\n')) {
            checklist.record(&check.case, actual.join(" ").trim(), rendered);
        }
    }
}
