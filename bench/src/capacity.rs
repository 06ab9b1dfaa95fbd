//! `bench capacity`: the time and memory of one Pod, of 100, and of as many as fit, on Coracle and on a Kubernetes node.
//!
//! After a first Pod, which pulls and compiles the image, Deployments of 100 Pods are added one after another. A step ends when each of
//! its Pods is Ready and has responded at its IP. The node is full once a step fails or takes over two minutes, the host has less than a fifth of
//! its memory available, or the node has `--density-pods` Pods.
//!
//! Memory per Pod is the growth of the cluster's PSS. It omits kernel memory, such as that of a container's namespaces and processes.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::{BenchError, try_all},
    load, machine,
    peers::with_kubernetes_node,
    report::{Report, progress},
    testbed::with_new_cluster,
};

const STEP: usize = 100;
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const MIN_AVAILABLE_MEMORY: f64 = 0.2;

/// A cluster and the image of its Pods.
struct System<'a> {
    arguments: &'a Arguments,
    name: &'a str,
    cluster: &'a Cluster,
    image: &'a str,
}

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let coracle = with_new_cluster(arguments, async |cluster| {
        cluster.import(&arguments.guest, &arguments.image).await?;
        System { arguments, name: "Coracle", cluster, image: &arguments.image }.fill(report).await
    });
    let peer = with_kubernetes_node(arguments, async |node| {
        let cluster = &node.control_plane.cluster;
        System { arguments, name: &node.name, cluster, image: &node.image }.fill(report).await
    });
    try_all([coracle, peer], std::convert::identity)
}

impl System<'_> {
    async fn fill(&self, report: &mut Report) -> Result<(), BenchError> {
        let name = self.name;
        let empty = self.memory().await;
        self.add("first", 1).await?;
        let with_one = self.memory().await;
        report.record(format!("1 Pod, {name}: memory per Pod"), "kB", (with_one - empty) / 1e3);

        let mut elapsed = self.add("step-0", STEP).await?;
        report.record(format!("{STEP} Pods, {name}: time until all have responded"), "s", elapsed.as_secs_f64());
        let growth = self.memory().await - with_one;
        report.record(format!("{STEP} Pods, {name}: memory per Pod"), "kB", growth / 1e3 / STEP as f64);

        let mut pods = STEP;
        let mut latest = with_one + growth;
        let limit = loop {
            if pods + STEP > self.arguments.density_pods {
                break "--density-pods";
            }
            if machine::available_memory_share() < MIN_AVAILABLE_MEMORY {
                break "memory";
            }

            progress(&format!("capacity: {name}: {pods} Pods after {} s", elapsed.as_secs()));
            match tokio::time::timeout(STEP_TIMEOUT, self.add(&format!("step-{pods}"), STEP)).await {
                Ok(Ok(step)) => elapsed += step,
                Ok(Err(error)) => {
                    progress(&format!("capacity: {name}: {error}"));
                    break "a failed step";
                }
                Err(_) => break "time",
            }
            pods += STEP;
            // A failed step leaves an unknown number of Pods, so each reading is taken at once.
            latest = self.cluster.processes.usage().memory;
        };

        report.record(format!("full node, {name}: Pods, limited by {limit}"), "", pods as f64);
        report.record(format!("full node, {name}: time until all have responded"), "s", elapsed.as_secs_f64());
        report.record(format!("full node, {name}: memory per Pod"), "kB", (latest - with_one) / 1e3 / pods as f64);
        Ok(())
    }

    /// Creates a Deployment, and returns the time until all its Pods have responded.
    async fn add(&self, name: &str, replicas: usize) -> Result<Duration, BenchError> {
        let port = self.arguments.port;
        let started = Instant::now();
        self.cluster.deploy(&Workload::new(name, self.image, port).replicas(replicas)).await?;
        for pod in self.cluster.ready(name, replicas).await? {
            load::until_ok(SocketAddr::new(pod.ip()?, port), "/").await?;
        }
        Ok(started.elapsed())
    }

    async fn memory(&self) -> f64 {
        self.cluster.processes.settled_usage(self.arguments).await.memory
    }
}
