//! The cost of an interpreted app's instances: under a memory limit, in a burst after a pause, for probes and for messages.
//!
//! Each measurement runs a copy of the app's Pod, at that Pod's IP.
//!
//! | Figure | Method |
//! |---|---|
//! | Memory limit | Hono with 256Mi and 32 clients, and Flask with 128Mi and 8, each beside 2 clients |
//! | Burst | 32 requests at once, 11 s after a single one |
//! | Probe | The guest's CPU time during ten readiness probes of a warm Pod |
//! | Messages | 1,000 MQTT messages at QoS 1, in order, to an empty handler |

use std::{net::SocketAddr, time::Duration};

use futures::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Language, Setup, app::App, figure, project};
use crate::{
    cluster::{Cluster, core_path, group_path, send, sum_series},
    error::BenchError,
    load,
    mosquitto::Broker,
    report::{Better, Report, progress},
    wrk::{self, Target},
};

const FEW_CLIENTS: u32 = 2;
const BURST_REQUESTS: usize = 32;
/// Surplus instances expire after 10 s.
const PAUSE: Duration = Duration::from_secs(11);
const PROBES: u32 = 10;
const MESSAGES: u16 = 1000;
const TOPIC: &str = "app";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub async fn measure(setup: &Setup<'_>, app: &mut App<'_>, report: &mut Report) -> Result<(), BenchError> {
    let language = setup.project.language;
    let (limit, clients, handler) = match language {
        Language::Javascript => ("256Mi", 32, "Object.assign(app, { message() {} });\n"),
        Language::Python => ("128Mi", 8, "def on_message(topic, payload):\n    pass\n"),
        _ => return Ok(()),
    };
    progress(&format!("languages: instances of {language}"));

    setup.measure_memory_limit(limit, clients, report).await?;
    setup.measure_burst(report).await?;
    setup.measure_probes(report).await?;
    app.edit(0, handler).await?;
    setup.measure_messages(report).await
}

impl Setup<'_> {
    async fn measure_memory_limit(&self, limit: &str, clients: u32, report: &mut Report) -> Result<(), BenchError> {
        let resources = json!({"limits": {"memory": limit}});
        let pod = self.copy_pod("limit", |pod| pod["spec"]["containers"][0]["resources"] = resources).await?;
        let target = |connections| Target {
            connections,
            ..Target::new(format!("http://{}/", pod.address), &self.cluster.processes)
        };
        let targets = [FEW_CLIENTS, clients].map(target);

        let results = wrk::compare(&targets, self.arguments.load_rounds(), self.arguments.load_seconds).await?;
        for (target, result) in targets.iter().zip(&results) {
            result.record(report, &self.figure(&format!("{limit}, {} clients", target.connections)));
        }
        let name = self.figure(&format!("{limit}, CPU per request, {clients} / {FEW_CLIENTS} clients"));
        report.record_ratio(name, Better::Lower, results[1].cpu_per_request / results[0].cpu_per_request);
        pod.delete().await
    }

    async fn measure_burst(&self, report: &mut Report) -> Result<(), BenchError> {
        let pod = self.copy_pod("burst", |_| {}).await?;
        sleep(PAUSE).await;
        let instances = pod.metric("container_wasm_instances").await?;

        let cpu = self.cluster.processes.cpu();
        try_join_all((0..BURST_REQUESTS).map(|_| load::expect_ok(pod.address, "/", project::GREETING))).await?;
        report.record(self.figure("burst, CPU"), "ms", (self.cluster.processes.cpu() - cpu) * 1e3);

        let added = pod.metric("container_wasm_instances").await? - instances;
        report.record(self.figure("burst, new instances"), "", added);
        report.record(self.figure("burst, memory"), "MB", pod.metric("container_memory_rss").await? / 1e6);
        pod.delete().await
    }

    async fn measure_probes(&self, report: &mut Report) -> Result<(), BenchError> {
        let probe = json!({"httpGet": {"port": self.arguments.port}, "periodSeconds": 1});
        let pod = self.copy_pod("probes", |pod| pod["spec"]["containers"][0]["readinessProbe"] = probe).await?;

        let before = pod.metric("container_cpu_usage_seconds_total").await?;
        sleep(Duration::from_secs(PROBES.into())).await;
        let cpu = pod.metric("container_cpu_usage_seconds_total").await? - before;
        report.record(self.figure("guest CPU per probe"), "ms", cpu * 1e3 / f64::from(PROBES));
        pod.delete().await
    }

    async fn measure_messages(&self, report: &mut Report) -> Result<(), BenchError> {
        let broker = Broker::start(self.arguments, self.cluster).await?;
        let subscribe = |pod: &mut Value| {
            pod["metadata"]["annotations"]["coracle.dev/triggers"] = broker.trigger(TOPIC).into();
            pod["spec"]["hostNetwork"] = true.into();
        };
        let pod = self.copy_pod("messages", subscribe).await?;
        self.cluster.processes.until_idle().await;

        // Messages are handled in order, and each is counted when its handler starts.
        let requests = || pod.metric("container_wasm_http_requests_total");
        let expected = requests().await? + f64::from(MESSAGES);
        let handled = async {
            while requests().await? < expected {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let rate = broker.rate(TOPIC, MESSAGES, handled).await?;

        if pod.metric("container_wasm_http_request_failures_total").await? > 0.0 {
            return Err(BenchError::Other("failed to handle every message".to_owned()));
        }
        report.record(self.figure("MQTT messages"), "1/s", rate);
        pod.delete().await
    }

    /// Runs a changed copy of the app's Pod, and warms it up with one request.
    async fn copy_pod(&self, name: &'static str, change: impl FnOnce(&mut Value)) -> Result<Pod<'_>, BenchError> {
        let cluster = self.cluster;
        let deployment = cluster.get(&format!("{}/{}", group_path("apps/v1", "deployments"), project::NAME)).await?;
        let template = &serde_json::from_str::<Value>(&deployment)?["spec"]["template"];
        let metadata =
            json!({"name": name, "labels": {"app": name}, "annotations": template["metadata"]["annotations"]});
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]});
        change(&mut pod);

        let created: Value = serde_json::from_str(&cluster.create(&core_path("pods"), &pod).await?)?;
        let uid = created["metadata"]["uid"].as_str().unwrap_or_default();
        let ready = &cluster.ready(name, 1).await?[0];
        let address = SocketAddr::new(ready.ip()?, self.arguments.port);
        load::until_ok(address, "/").await?;

        let metrics_path = format!("/api/v1/nodes/{}/proxy/metrics/cadvisor?pods={uid}", ready.node());
        Ok(Pod { cluster, name, metrics_path, address })
    }

    fn figure(&self, what: &str) -> String {
        figure(self.project.language, what)
    }
}

struct Pod<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    metrics_path: String,
    address: SocketAddr,
}

impl Pod<'_> {
    /// Reads a metric of the app's container.
    async fn metric(&self, name: &str) -> Result<f64, BenchError> {
        let metrics = self.cluster.get(&self.metrics_path).await?;
        if !metrics.lines().any(|line| line.starts_with(name)) {
            return Err(BenchError::Other(format!("failed to find the metric {name} of Pod {}", self.name)));
        }
        Ok(sum_series(&metrics, name, &format!("container=\"{}\"", project::NAME)))
    }

    async fn delete(self) -> Result<(), BenchError> {
        send(&self.cluster.client, Method::DELETE, &format!("{}/{}", core_path("pods"), self.name), None).await?;
        Ok(())
    }
}
