//! Finds and prints the URLs of an app that is ready.

use std::{net::SocketAddr, sync::Arc};

use k8s_openapi::api::core::v1::Pod;

use super::{Session, Version};
use crate::{
    CliError,
    output::{print_hint, print_line},
    rollout::pods,
    run::{RunError, Target, ingress, manifests::Workload, node_port, port_forward::PortForward},
};

impl Session<'_> {
    /// Returns the URLs, one per line.
    ///
    /// # Errors
    /// Fails if the app's Ingress or node port is not served.
    pub(super) async fn find_url(
        &mut self,
        version: &Version,
        node_port: Option<u16>,
    ) -> Result<Option<String>, CliError> {
        let Version { workload, build, .. } = version;
        if !build.options.hosts.is_empty() {
            return ingress::urls(&self.client, self.target, &build.options.hosts).await.map(Some);
        }
        if !workload.kind.is_server() || workload.host_port.is_some() {
            return Ok(self.host_port_url(workload));
        }

        let address = self.address(node_port, build.options.port_forward.unwrap_or(0)).await?;
        Ok(address.map(|address| format!("{}://{address}", workload.kind.scheme())))
    }

    /// Returns the URL of a server in the host's network.
    pub(super) fn host_port_url(&self, workload: &Workload) -> Option<String> {
        let port = workload.host_port?;
        let ip = self.ready_pods().iter().find_map(|pod| node_port::host_ip(pod))?;
        Some(format!("{}://{}", workload.kind.scheme(), SocketAddr::new(ip, port)))
    }

    /// Prints `url`, unless it is that of the previous version.
    pub(super) fn print_url(&mut self, url: Option<String>) {
        if let Some(url) = url.as_ref().filter(|_| url != self.url) {
            print_line(url);
        }
        self.url = url;
    }

    fn ready_pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.monitor.observation().pods;
        pods.retain(|pod| pods::is_active(pod) && pods::has_ready_container(pod));
        pods
    }

    /// Returns an address that works from this host, and starts forwarding a port if there is no other.
    async fn address(&mut self, node_port: Option<u16>, local_port: u16) -> Result<Option<SocketAddr>, CliError> {
        if let Some(forward) = &self.port_forward {
            return Ok(Some(forward.address));
        }

        if let Some(port) = node_port {
            let Target { namespace, name } = self.target;
            let pods = &self.ready_pods();
            if let Some(conflict) = node_port::find_conflict(&self.client, pods, &format!("{namespace}/{name}")).await {
                return Err(RunError::NodePortConflict(conflict).into());
            }
            if let Some(address) = node_port::find_reachable(pods, port).await {
                return Ok(Some(address));
            }
            print_hint(&format!(
                "warning: node port {port} is not reachable from this host; if the node has a firewall, allow the port there"
            ));
        }
        if self.options.detach {
            print_hint("To forward a local port instead, use `coracle run` without --detach");
            return Ok(None);
        }

        let client = self.options.cluster.direct_client()?;
        let namespace = self.target.namespace.clone();
        let forward = PortForward::start(client, namespace, local_port, self.monitor.backends())
            .await
            .map_err(|source| CliError::System { action: "listen on the port to forward", source })?;
        print_hint("Forwarding a local port while this command runs");
        Ok(Some(self.port_forward.insert(forward).address))
    }
}
