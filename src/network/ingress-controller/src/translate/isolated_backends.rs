//! Reports the routes whose backend Pods a NetworkPolicy isolates from the proxy. Their requests only time out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{BackendProtocol, ServiceBackend, ServicePort, secret};
use network_policy::IngressProxy;

use super::{Dependency, Problem, Translation, source::Source};
use crate::snapshot::{PodSelector, ServicePorts, Snapshot, in_namespace};

/// Checks the backends in `output.virtual_hosts`. `sources` are the Ingresses and routes that can own them.
pub fn report_all<'a>(snapshot: &Snapshot, sources: impl Iterator<Item = &'a Arc<Source>>, output: &mut Translation) {
    if snapshot.network_policies.is_empty() {
        return;
    }

    let mut owners = BTreeMap::<&ServiceBackend, BTreeSet<&str>>::new();
    for route in output.virtual_hosts.iter().flat_map(|virtual_host| &virtual_host.routes) {
        for backend in route.backends.iter().filter_map(|backend| backend.service.as_ref()) {
            owners.entry(backend).or_default().insert(&route.owner);
        }
    }

    let ips = snapshot.nodes.values().flat_map(|node| node.proxy_ips.iter().copied());
    let namespace_labels = snapshot.namespace_labels.get(&ObjectKey::new("", secret::NAMESPACE));
    let proxy = IngressProxy::new(ips.collect(), namespace_labels.map(|labels| &**labels));
    let sources: BTreeMap<_, _> = sources.map(|source| (format!("{}/{}", source.kind, source.key), source)).collect();

    let mut warnings = Vec::new();
    let mut dependencies = vec![(None, Dependency::NamespaceLabels(secret::NAMESPACE.to_owned()))];
    for (backend, owners) in owners {
        let Some(service) = isolable_service(backend, snapshot) else { continue };
        let selector = PodSelector { namespace: backend.namespace.clone(), labels: service.selector.clone() };
        let problem = check(backend, service, &proxy, snapshot);

        for source in owners.into_iter().filter_map(|owner| sources.get(owner).copied()) {
            dependencies.push((source.dependent(), Dependency::Pods(selector.clone())));
            warnings.extend(problem.clone().map(|problem| (source, problem)));
        }
    }

    for (source, problem) in warnings {
        output.warn(source, problem);
    }
    for (dependent, dependency) in dependencies {
        output.depend_on(dependent, dependency);
    }
}

/// Returns the backend's Service if a policy could isolate its Pods.
fn isolable_service<'a>(backend: &ServiceBackend, snapshot: &'a Snapshot) -> Option<&'a ServicePorts> {
    let has_policies = in_namespace(&snapshot.network_policies, &backend.namespace).next().is_some();
    let service = snapshot.services.get(&ObjectKey::new(&backend.namespace, &backend.name))?;
    (has_policies && !service.selector.is_empty() && service.external_name.is_none()).then_some(service)
}

fn check(
    backend: &ServiceBackend,
    service: &ServicePorts,
    proxy: &IngressProxy,
    snapshot: &Snapshot,
) -> Option<Problem> {
    let namespace = &backend.namespace;
    let policies: Vec<_> = in_namespace(&snapshot.network_policies, namespace).collect();

    let is_udp = backend.protocol == BackendProtocol::Udp;
    let ports = if is_udp { &service.udp } else { &service.tcp };
    let port = ports.iter().find(|port| match &backend.port {
        ServicePort::Number(number) => port.number == *number,
        ServicePort::Name(name) => port.name.as_ref() == Some(name),
    })?;

    let pods = in_namespace(&snapshot.backend_pods, namespace).filter(|pod| pod.has_labels(&service.selector));
    let names: BTreeSet<_> =
        pods.flat_map(|pod| proxy.blocking_policies(&policies, pod, &port.target, is_udp)).collect();
    if names.is_empty() {
        return None;
    }

    let names = Vec::from_iter(names).join(", ");
    let message = format!(
        "NetworkPolicy {names} does not admit the ingress proxy to Pods of Service {backend}; allow their port from {}",
        IngressProxy::peer()
    );
    Some(Problem::new("BlockedByNetworkPolicy", message))
}
