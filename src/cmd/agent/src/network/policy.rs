//! Starts NetworkPolicy enforcement, and connects it to the kubelet.

use std::{error::Error, net::IpAddr, sync::Arc};

use cluster_network::Datapath;
use component_base::Tasks;
use futures::{FutureExt, future::BoxFuture};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kubelet::NetworkPolicyHook;

use super::Context;

/// Returns `None` for the userspace datapath, which only reports that it does not enforce policies.
pub fn start(
    context: &Context,
    dns_ip: IpAddr,
    has_listed_pods: Arc<dyn Fn() -> bool + Send + Sync>,
    tasks: &Tasks,
) -> Option<Arc<dyn NetworkPolicyHook>> {
    if context.network.datapath() == Datapath::Userspace {
        let report = network_policy::report_unenforced(context.client.clone(), context.problems.clone());
        tasks.spawn("network-policy", report);
        return None;
    }

    let config = network_policy::Config {
        client: context.client.clone(),
        nodes: context.watches.nodes.clone(),
        is_offline: Arc::new(move || !has_listed_pods()),
        node_name: context.node_name.clone(),
        dns_ip,
        has_external_network: context.has_external_cni,
        has_policies: context.has_policies.clone(),
        problems: context.problems.clone(),
    };
    Some(Arc::new(Hook(Arc::new(network_policy::start(config, tasks)))))
}

struct Hook(Arc<network_policy::Handle>);

impl NetworkPolicyHook for Hook {
    fn update_pod(&self, pod: &Pod, ips: &[IpAddr]) {
        self.0.update_pod(pod, ips);
    }

    fn remove_pod(&self, pod: &Pod) {
        self.0.remove_pod(pod);
    }

    fn wait_until_enforced(
        &self,
        pod: &Pod,
        ips: &[IpAddr],
    ) -> BoxFuture<'static, Result<(), Box<dyn Error + Send + Sync>>> {
        let handle = self.0.clone();
        let namespace = pod.namespace().unwrap_or_default();
        let ips = ips.to_vec();
        async move { Ok(handle.wait_until_enforced(namespace, ips).await?) }.boxed()
    }
}
