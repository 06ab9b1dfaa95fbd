//! Deployments of an HTTP guest, and their Services.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Node, Service},
};
use kube::{
    Api,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{Cluster, core_path, group_path};
use crate::{deadline::poll, error::BenchError, load};

/// The Pod annotation that sets how many requests an instance serves.
const REUSE_ANNOTATION: &str = "coracle.dev/requests-per-instance";

/// A Deployment with one container. Its Pods have the labels `app`, which several Deployments may share, and `deployment`.
pub struct Workload {
    name: String,
    port: u16,
    replicas: usize,
    template: Value,
}

impl Workload {
    /// One replica, whose `app` is `name`.
    pub fn new(name: &str, image: &str, port: u16) -> Self {
        let container =
            json!({"name": "c", "image": image, "imagePullPolicy": "IfNotPresent", "ports": [{"containerPort": port}]});
        let template = json!({
            "metadata": {"labels": {"app": name, "deployment": name}},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
        });
        Self { name: name.to_owned(), port, replicas: 1, template }
    }

    pub fn replicas(self, replicas: usize) -> Self {
        Self { replicas, ..self }
    }

    pub fn app(mut self, app: &str) -> Self {
        self.template["metadata"]["labels"]["app"] = app.into();
        self
    }

    pub fn annotation(mut self, key: &str, value: &str) -> Self {
        self.template["metadata"]["annotations"][key] = value.into();
        self
    }

    /// Lets each instance of the guest serve `requests` requests.
    pub fn reuse(self, requests: u32) -> Self {
        self.annotation(REUSE_ANNOTATION, &requests.to_string())
    }

    pub fn service_links(mut self, enabled: bool) -> Self {
        self.template["spec"]["enableServiceLinks"] = enabled.into();
        self
    }

    pub fn grace_period(mut self, seconds: u32) -> Self {
        self.template["spec"]["terminationGracePeriodSeconds"] = seconds.into();
        self
    }

    /// Sets a field of the Pod's spec.
    pub fn pod(mut self, field: &str, value: Value) -> Self {
        self.template["spec"][field] = value;
        self
    }

    /// Sets a field of the container.
    pub fn container(mut self, field: &str, value: Value) -> Self {
        self.template["spec"]["containers"][0][field] = value;
        self
    }
}

impl Cluster {
    /// Creates the Deployment.
    pub async fn deploy(&self, workload: &Workload) -> Result<(), BenchError> {
        let Workload { name, replicas, template, .. } = workload;
        let spec =
            json!({"replicas": replicas, "selector": {"matchLabels": {"deployment": name}}, "template": template});
        self.create(&group_path("apps/v1", "deployments"), &json!({"metadata": {"name": name}, "spec": spec}))
            .await
            .map(drop)
    }

    /// Creates the Deployment and a Service, and returns the address of its cluster IP, which only a node can reach.
    pub async fn deploy_with_cluster_ip(&self, workload: &Workload) -> Result<SocketAddr, BenchError> {
        let service = self.deploy_with_service(workload, "ClusterIP").await?;
        let ip = service.spec.and_then(|spec| spec.cluster_ip?.parse().ok());
        let ip = ip.ok_or_else(|| BenchError::Other(format!("Service {} has no cluster IP", workload.name)))?;
        Ok(SocketAddr::new(ip, workload.port))
    }

    /// Creates the Deployment and a NodePort Service, and returns its address on `node`.
    pub async fn deploy_with_node_port(&self, workload: &Workload, node: IpAddr) -> Result<SocketAddr, BenchError> {
        let service = self.deploy_with_service(workload, "NodePort").await?;
        let port = service.spec.and_then(|spec| u16::try_from(spec.ports?.first()?.node_port?).ok());
        let port = port.ok_or_else(|| BenchError::Other(format!("Service {} has no node port", workload.name)))?;
        Ok(SocketAddr::new(node, port))
    }

    /// Like [`Self::deploy_with_node_port`] on any node, and waits for a response.
    pub async fn serve(&self, workload: &Workload) -> Result<SocketAddr, BenchError> {
        let address = self.deploy_with_node_port(workload, self.node_ip().await?).await?;
        load::until_ok(address, "/").await?;
        Ok(address)
    }

    async fn deploy_with_service(&self, workload: &Workload, service_type: &str) -> Result<Service, BenchError> {
        self.deploy(workload).await?;
        let Workload { name, port, .. } = workload;
        let spec = json!({"type": service_type, "selector": {"deployment": name}, "ports": [{"port": port}]});
        let created = self.create(&core_path("services"), &json!({"metadata": {"name": name}, "spec": spec})).await?;
        Ok(serde_json::from_str(&created)?)
    }

    /// Replaces the Pods of the Deployment `name`, by writing `round` into its template.
    pub async fn roll_out(&self, name: &str, round: usize) -> Result<(), BenchError> {
        let patch = json!({"spec": {"template": {"metadata": {"annotations": {"round": round.to_string()}}}}});
        self.api::<Deployment>().patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        self.wait_for_rollout(name).await
    }

    /// Waits until all Pods of the Deployment `name` are up to date and Ready.
    pub async fn wait_for_rollout(&self, name: &str) -> Result<(), BenchError> {
        poll("the rollout", async || {
            let deployment = self.api::<Deployment>().get(name).await?;
            let desired = deployment.spec.and_then(|spec| spec.replicas);
            let status = deployment.status.unwrap_or_default();
            let counts = [status.replicas, status.updated_replicas, status.ready_replicas];
            let is_current = status.observed_generation == deployment.metadata.generation;
            Ok((is_current && counts == [desired; 3]).then_some(()))
        })
        .await
    }

    /// Waits until the node `name` is Ready.
    pub async fn wait_for_node(&self, name: &str) -> Result<(), BenchError> {
        let nodes = Api::<Node>::all(self.client.clone());
        let ready_node = async || Ok(nodes.get_opt(name).await?.filter(is_ready));
        poll(&format!("node {name} to be Ready"), ready_node).await.map(drop)
    }

    /// Returns the IP of one node.
    pub async fn node_ip(&self) -> Result<IpAddr, BenchError> {
        let nodes = Api::<Node>::all(self.client.clone()).list(&ListParams::default()).await?;
        let addresses = nodes.into_iter().filter_map(|node| node.status?.addresses).flatten();
        let ip =
            addresses.filter(|address| address.type_ == "InternalIP").find_map(|address| address.address.parse().ok());
        ip.ok_or_else(|| BenchError::Other("failed to find a node with an InternalIP".to_owned()))
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().filter_map(|status| status.conditions.as_ref()).flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
