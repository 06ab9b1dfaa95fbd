//! Ends a rollout: completes it and prints the app's URL, or undoes it.

use std::{net::SocketAddr, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::{Flow, Session};
use crate::{
    CliError, migrations,
    output::{print_hint, print_line},
    run::{
        RunError, Target, completion, ingress, manifests::Kind, node_port, objects::Deployed,
        port_forward::PortForward, rollout::Rollout,
    },
};

impl Session<'_> {
    /// Completes a staged deployment, and prints the URL. If either fails, the app gets its previous routes back.
    pub(super) async fn finish(&mut self, pods: &[Arc<Pod>]) -> Result<Flow, CliError> {
        let objects = self.objects();
        let Some(current) = &mut self.current else { return Ok(Flow::Continue) };
        let Some(mut deployed) = current.staged.take() else { return self.report_ready(pods).await };

        let Rollout { workload, applied } = &mut current.rollout;
        let committed = objects.commit(&mut deployed, workload, applied).await;
        let result = match committed {
            Ok(()) => self.report_ready(pods).await,
            Err(error @ CliError::Run(RunError::Superseded(_))) => return Err(error),
            Err(error) => Err(error),
        };
        if result.is_err() {
            self.revert(deployed).await;
        }
        result
    }

    /// Undoes a staged deployment that has failed with `error`, and returns that error.
    pub(super) async fn recover(&mut self, error: CliError) -> CliError {
        let Target { namespace, name } = self.target;
        let Some(current) = &mut self.current else { return error };
        let Some(applied) = current.rollout.applied.deployment.clone() else { return error };
        let fallback = current.fallback.clone();
        let staged = current.staged.take();
        let has_migrations = current.options.has_migrations();

        completion::record_failure(&self.client, &applied, fallback.as_ref()).await;
        if let Some((deployed, fallback)) = staged.zip(fallback.as_ref()) {
            self.current = None;
            if completion::undo(&self.client, &applied, fallback).await.is_some() {
                self.revert(deployed).await;
            }
        }

        let previous = fallback.map(|spec| json!(spec.template));
        if has_migrations
            && let Some(hint) = migrations::failure_hint(&self.client, namespace, name, previous.as_ref()).await
        {
            print_hint(&hint);
        }
        error
    }

    async fn revert(&self, deployed: Deployed) {
        let name = &self.target.name;
        match self.objects().revert(deployed).await.map_err(CliError::from) {
            Ok(kinds) if kinds.is_empty() => {}
            Ok(kinds) => print_hint(&format!("Undid the changes to the {} of {name}", kinds.join(" and "))),
            Err(error) => print_hint(&format!("warning: failed to restore the routes of {name}: {error}")),
        }
    }

    async fn report_ready(&mut self, pods: &[Arc<Pod>]) -> Result<Flow, CliError> {
        let flow = if self.options.detach { Flow::Done } else { Flow::Continue };
        let Some(current) = self.current.as_ref().filter(|current| current.rollout.workload.kind != Kind::Job) else {
            return Ok(flow);
        };

        let scheme = current.rollout.workload.kind.scheme();
        let node_port = current.rollout.applied.node_port;
        print_hint(&format!("{} is ready after {} ms", self.target.name, current.built_at.elapsed().as_millis()));
        if !current.rollout.workload.kind.is_server() {
            return Ok(flow);
        }

        let url = match (current.options.hosts.first(), current.rollout.workload.host_port) {
            (Some(_), _) => Some(ingress::urls(&self.client, self.target, &current.options.hosts).await?),
            (None, Some(port)) => {
                let ip = pods.iter().find_map(|pod| node_port::host_ip(pod));
                ip.map(|ip| format!("{scheme}://{}", SocketAddr::new(ip, port)))
            }
            (None, None) => self.address(pods, node_port).await?.map(|address| format!("{scheme}://{address}")),
        };
        if let Some(url) = url.as_ref().filter(|_| url != self.url) {
            print_line(url);
        }
        self.url = url;
        Ok(flow)
    }

    /// Returns an address that works from this host, and starts forwarding a port if there is no other.
    async fn address(&mut self, pods: &[Arc<Pod>], node_port: Option<u16>) -> Result<Option<SocketAddr>, CliError> {
        if let Some(forward) = &self.port_forward {
            return Ok(Some(forward.address));
        }

        if let Some(port) = node_port {
            let Target { namespace, name } = self.target;
            if let Some(conflict) = node_port::find_conflict(&self.client, pods, &format!("{namespace}/{name}")).await {
                return Err(RunError::NodePortConflict(conflict).into());
            }
            if let Some(address) = node_port::find_reachable(pods, port).await {
                return Ok(Some(address));
            }
            print_hint(&format!("warning: node port {port} is not reachable from this host"));
        }
        if self.options.detach {
            print_hint("To forward a local port instead, run without --detach");
            return Ok(None);
        }

        let client = self.options.cluster.direct_client()?;
        let namespace = self.target.namespace.clone();
        let port = self.current.as_ref().and_then(|current| current.options.port_forward).unwrap_or(0);
        let forward = PortForward::start(client, namespace, port, self.backends.subscribe())
            .await
            .map_err(|source| CliError::System { action: "listen on the port to forward", source })?;
        print_hint("Forwarding a local port while this command runs");
        Ok(Some(self.port_forward.insert(forward).address))
    }
}
