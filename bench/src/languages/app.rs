//! An app that `coracle run` deploys, and the time until each of its rollouts serves.

use std::{
    collections::HashSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use k8s_openapi::api::apps::v1::Deployment;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::process::Command;

use super::{COMPILE_TIMEOUT, project::Project};
use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE, PodWatch, REUSE_ANNOTATION, core_path},
    command,
    deadline::{poll, with_timeout},
    error::BenchError,
    load,
};

/// An app with one replica.
pub struct App<'a> {
    arguments: &'a Arguments,
    cluster: &'a Cluster,
    name: String,
    /// The Pods of earlier rollouts.
    old_pods: HashSet<String>,
}

/// A finished rollout.
pub struct Rollout {
    /// The new Pod's IP and port.
    pub address: SocketAddr,
    /// The time until the new Pod's first 200.
    pub time: Duration,
}

impl<'a> App<'a> {
    pub fn new(arguments: &'a Arguments, cluster: &'a Cluster, name: &str) -> Self {
        Self { arguments, cluster, name: name.to_owned(), old_pods: HashSet::new() }
    }

    /// Deploys `project`. Each instance serves `reuse` requests, or else the default of one.
    pub async fn run(&mut self, project: &Project, reuse: Option<u32>) -> Result<Rollout, BenchError> {
        let mut run = self.command("run");
        run.args(["--detach", "--name", &self.name, "--port", &self.arguments.port.to_string()]);
        project.add_run_arguments(&mut run);
        if let Some(requests) = reuse {
            run.args(["--annotation", &format!("{REUSE_ANNOTATION}={requests}")]);
        }

        self.time_rollout(project, command::output_within(COMPILE_TIMEOUT, &mut run)).await
    }

    /// Moves the Pod, which runs `project`, to `node`.
    pub async fn move_to(&mut self, node: &str, project: &Project) -> Result<Rollout, BenchError> {
        let deployments = self.cluster.api::<Deployment>();
        let name = self.name.clone();
        let patch = Patch::Merge(json!({"spec": {"template": {"spec": {"nodeName": node}}}}));
        let update = async { Ok(deployments.patch(&name, &PatchParams::default(), &patch).await?) };
        self.time_rollout(project, update).await
    }

    /// Deletes the app, and waits until its nodes have removed its Pods.
    pub async fn delete(self) -> Result<(), BenchError> {
        command::output(self.command("delete").arg(&self.name)).await?;
        let pods = format!("{}?{}", core_path("pods"), self.selector());
        poll("the app's Pods to be deleted", async || Ok((self.cluster.count(&pods).await? == 0).then_some(()))).await
    }

    /// Awaits `update` on an idle cluster, and meanwhile waits for the new Pod to respond with the greeting of `project`.
    async fn time_rollout<T>(
        &mut self,
        project: &Project,
        update: impl Future<Output = Result<T, BenchError>>,
    ) -> Result<Rollout, BenchError> {
        self.cluster.processes.until_idle().await;
        // Polling the Service instead would make the old version take CPU from the compiler.
        let mut watch = PodWatch::open(&self.cluster.client, &core_path("pods"), &self.selector()).await?;

        let started = Instant::now();
        let served = async {
            let pod = loop {
                let pod = watch.next().await?;
                if pod.is_ready() && self.old_pods.insert(pod.name().to_owned()) {
                    break pod;
                }
            };
            let address = SocketAddr::new(pod.ip()?, self.arguments.port);
            load::until_ok(address, "/").await?;
            let time = started.elapsed();

            load::expect_ok(address, "/", project.greeting).await?;
            Ok(Rollout { address, time })
        };
        let (_, rollout) = tokio::try_join!(update, with_timeout(COMPILE_TIMEOUT, "the new Pod", served))?;
        Ok(rollout)
    }

    fn selector(&self) -> String {
        format!("labelSelector=coracle.dev%2Fapp%3D{}", self.name)
    }

    fn command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(&self.arguments.coracle);
        command.args([subcommand, "--namespace", NAMESPACE]);
        if let Some(kubeconfig) = &self.cluster.kubeconfig {
            command.arg("--kubeconfig").arg(kubeconfig);
        }
        command
    }
}
