//! Table cells for Pods. The STATUS column summarizes the phase and the container states.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::cell::RowSource;
use crate::json::str_at;

pub(super) fn cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    (resource == "pods").then(|| {
        let state = PodSummary::new(row);
        let gates = row.items("/spec/readinessGates");
        let gates = if gates.is_empty() {
            "<none>".to_owned()
        } else {
            let met =
                gates.iter().filter(|gate| row.condition(gate["conditionType"].as_str().unwrap_or_default()) == "True");
            format!("{}/{}", met.count(), gates.len())
        };

        let restarts = match &state.last_restart {
            Some(last) if state.restarts != 0 => {
                format!("{} ({} ago)", state.restarts, crate::duration::since(Some(last), row.now))
            }
            _ => state.restarts.to_string(),
        };
        let address = match row.string("/status/podIPs/0/ip") {
            "" => row.string_or("/status/podIP", "<none>"),
            address => address.into(),
        };

        vec![
            row.name(),
            format!("{}/{}", state.ready, state.total).into(),
            state.reason.into(),
            restarts.into(),
            row.age(),
            address,
            row.string_or("/spec/nodeName", "<none>"),
            row.string_or("/status/nominatedNodeName", "<none>"),
            gates.into(),
        ]
    })
}

/// Returns the `Completed` row condition for a Pod in a terminal phase.
pub(super) fn condition(row: &RowSource<'_>) -> Option<Value> {
    let (reason, message) = match row.string("/status/phase") {
        "Succeeded" => ("Succeeded", "The pod has completed successfully."),
        "Failed" => ("Failed", "The pod failed."),
        _ => return None,
    };
    Some(json!({"type": "Completed", "status": "True", "reason": reason, "message": message}))
}

struct PodSummary<'a> {
    reason: String,
    ready: usize,
    total: usize,
    restarts: i64,
    last_restart: Option<&'a Value>,
}

/// Returns the later of `latest` and the time of the container's last restart.
fn last_restart_time<'a>(latest: Option<&'a Value>, status: &'a Value) -> Option<&'a Value> {
    let other = status.pointer("/lastState/terminated/finishedAt").filter(|row| row.is_string());
    match (latest, other) {
        (Some(latest), Some(other)) if latest.as_str() < other.as_str() => Some(other),
        (None, other) => other,
        (latest, _) => latest,
    }
}

/// Formats the signal or exit code of a terminated container that has no reason.
fn exit_status(terminated: &Value) -> String {
    match terminated["signal"].as_i64() {
        Some(signal) if signal != 0 => format!("Signal:{signal}"),
        _ => format!("ExitCode:{}", terminated["exitCode"].as_i64().unwrap_or_default()),
    }
}

impl<'a> PodSummary<'a> {
    fn new(row: &RowSource<'a>) -> Self {
        let phase = row.string("/status/phase");
        let mut state = Self {
            reason: phase.to_owned(),
            ready: 0,
            total: row.items("/spec/containers").len(),
            restarts: 0,
            last_restart: None,
        };
        if !row.string("/status/reason").is_empty() {
            state.reason = row.string("/status/reason").to_owned();
        }

        let gated = |condition: &Value| condition["type"] == "PodScheduled" && condition["reason"] == "SchedulingGated";
        if row.items("/status/conditions").iter().any(gated) {
            state.reason = "SchedulingGated".into();
        }

        let initializing = state.add_init_containers(row);
        if !initializing || row.condition("Initialized") == "True" {
            state.add_containers(row);
        }

        if row.is_deleting() && row.string("/status/reason") == "NodeLost" {
            state.reason = "Unknown".into();
        } else if row.is_deleting() && !matches!(phase, "Succeeded" | "Failed") {
            state.reason = "Terminating".into();
        }
        state
    }

    /// Accounts for the init containers and returns whether the Pod is still initializing. After initialization, only
    /// the restarts of sidecars count.
    fn add_init_containers(&mut self, row: &RowSource<'a>) -> bool {
        let declared = row.items("/spec/initContainers");
        let restartable = declared.iter().filter(|init| init["restartPolicy"] == "Always");
        let sidecar_names: HashSet<&Value> = restartable.clone().map(|init| &init["name"]).collect();
        self.total += restartable.count();

        let mut all = (0, None);
        let mut sidecars = (0, None);
        let mut initializing = false;
        for (index, status) in row.items("/status/initContainerStatuses").iter().enumerate() {
            let restarts = status["restartCount"].as_i64().unwrap_or_default();
            let is_sidecar = sidecar_names.contains(&status["name"]);
            all = (all.0 + restarts, last_restart_time(all.1, status));
            if is_sidecar {
                sidecars = (sidecars.0 + restarts, last_restart_time(sidecars.1, status));
            }

            let terminated = status.pointer("/state/terminated").filter(|state| state.is_object());
            let waiting = str_at(status, "/state/waiting/reason");
            match terminated {
                Some(terminated) if terminated["exitCode"].as_i64().unwrap_or_default() == 0 => continue,
                _ if is_sidecar && status["started"] == true => {
                    self.ready += usize::from(status["ready"] == true);
                    continue;
                }
                Some(terminated) => {
                    let reason = terminated["reason"].as_str().filter(|reason| !reason.is_empty());
                    self.reason = format!("Init:{}", reason.map_or_else(|| exit_status(terminated), str::to_owned));
                }
                None if !waiting.is_empty() && waiting != "PodInitializing" => self.reason = format!("Init:{waiting}"),
                None => self.reason = format!("Init:{index}/{}", declared.len()),
            }

            initializing = true;
            break;
        }

        let counts_all = initializing && row.condition("Initialized") != "True";
        (self.restarts, self.last_restart) = if counts_all { all } else { sidecars };
        initializing
    }

    fn add_containers(&mut self, row: &RowSource<'a>) {
        let mut has_running = false;
        for status in row.items("/status/containerStatuses").iter().rev() {
            self.restarts += status["restartCount"].as_i64().unwrap_or_default();
            self.last_restart = last_restart_time(self.last_restart, status);

            let waiting = str_at(status, "/state/waiting/reason");
            let terminated = status.pointer("/state/terminated");
            if !waiting.is_empty() {
                self.reason = waiting.to_owned();
            } else if let Some(terminated) = terminated.filter(|state| state.is_object()) {
                let reason = terminated["reason"].as_str().filter(|reason| !reason.is_empty());
                self.reason = reason.map_or_else(|| exit_status(terminated), str::to_owned);
            } else if status["ready"] == true && status.pointer("/state/running").is_some_and(Value::is_object) {
                has_running = true;
                self.ready += 1;
            }
        }

        if self.reason == "Completed" && has_running {
            self.reason = if row.condition("Ready") == "True" { "Running" } else { "NotReady" }.into();
        }
    }
}
