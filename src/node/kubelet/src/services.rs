//! The environment variables of the cluster's Services.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, atomic::AtomicBool},
};

use api_client::{Delta, ObjectKey, SharedWatch};
use k8s_openapi::api::core::v1::{Pod, Service};
use kubelet_base::pod::PodExt;
use parking_lot::Mutex;
use runtime_ipc::service_env::ServiceEnv;
use tokio::sync::watch;

/// The namespace and name of the Service whose variables every Pod gets.
const API_SERVICE: (&str, &str) = ("default", "kubernetes");

/// A cache of the Services' variables. Pods that see the same Services share one [`ServiceVariables`].
pub struct Services {
    /// Distinguishes this kubelet's versions from those that earlier ones left in the runtime.
    epoch: String,
    state: Mutex<State>,
    synced: watch::Sender<bool>,
}

/// One version of the variables that a Pod gets.
#[derive(Debug)]
pub struct ServiceVariables {
    /// The variables.
    pub env: ServiceEnv,
    /// Identifies them to the runtime.
    pub version: String,
    /// Whether the runtime has received them. It drops them again with the last container that uses them.
    pub was_sent: AtomicBool,
}

#[derive(Default)]
struct State {
    namespaces: HashMap<String, Namespace>,
    /// The variables of Pods that see only [`API_SERVICE`].
    unlinked: Option<Arc<ServiceVariables>>,
    versions: u64,
}

#[derive(Default)]
struct Namespace {
    /// The [`ServiceEnv`] lines by Service name.
    lines: BTreeMap<String, Arc<str>>,
    /// Built on demand.
    variables: Option<Arc<ServiceVariables>>,
}

impl State {
    /// Sets or removes the variables of a Service.
    fn update(&mut self, key: &ObjectKey, line: Option<Arc<str>>) {
        let namespace = key.namespace.as_str();
        let name = key.name.as_str();
        if self.namespaces.get(namespace).and_then(|known| known.lines.get(name)) == line.as_ref() {
            return;
        }

        let known = self.namespaces.entry(namespace.to_owned()).or_default();
        known.variables = None;
        match line {
            Some(line) => known.lines.insert(name.to_owned(), line),
            None => known.lines.remove(name),
        };
        if known.lines.is_empty() {
            self.namespaces.remove(namespace);
        }

        if (namespace, name) == API_SERVICE {
            self.unlinked = None;
            self.namespaces.values_mut().for_each(|namespace| namespace.variables = None);
        }
    }
}

impl Services {
    /// Creates an empty cache. `epoch` must be unique to this process.
    pub fn new(epoch: String) -> Self {
        Self { epoch, state: Mutex::default(), synced: watch::Sender::new(false) }
    }

    /// Waits until the Services have been listed.
    pub async fn synced(&self) {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Returns the variables of the `kubernetes` Service and, with `enableServiceLinks`, of those in the Pod's
    /// namespace.
    pub fn variables(&self, pod: &Pod) -> Arc<ServiceVariables> {
        let has_links = pod.pod_spec().and_then(|spec| spec.enable_service_links).unwrap_or(true);
        let State { namespaces, unlinked, versions } = &mut *self.state.lock();
        let api_line = namespaces.get(API_SERVICE.0).and_then(|namespace| namespace.lines.get(API_SERVICE.1)).cloned();

        let (cached, lines) = match namespaces.get_mut(pod.namespace()).filter(|_| has_links) {
            Some(Namespace { lines, variables }) => (variables, &*lines),
            None => (unlinked, &BTreeMap::new()),
        };
        let build = || {
            // A Service of that name in the Pod's own namespace takes precedence.
            let api_line = api_line.filter(|_| !lines.contains_key(API_SERVICE.1));
            let env = ServiceEnv::new(api_line.into_iter().chain(lines.values().cloned()).collect());
            *versions += 1;
            Arc::new(ServiceVariables { env, version: format!("{}-{versions}", self.epoch), was_sent: false.into() })
        };
        cached.get_or_insert_with(build).clone()
    }

    /// Adds or updates a Service.
    #[cfg(test)]
    pub fn apply(&self, service: &Service) {
        self.state.lock().update(&ObjectKey::of(&service.metadata), line_of(service));
    }

    /// Keeps the cache up to date until the future is dropped.
    pub async fn follow(&self, source: &SharedWatch<Service>) {
        let mut deltas = source.subscribe(|service| line_of(&service));
        loop {
            match deltas.next().await {
                Delta::Replace(lines) => self.replace(lines),
                Delta::Apply(key, line) => self.state.lock().update(&key, Some(line)),
                Delta::Delete(key, _) => self.state.lock().update(&key, None),
            }
        }
    }

    fn replace(&self, lines: BTreeMap<ObjectKey, Arc<str>>) {
        let mut listed = State::default();
        for (key, line) in lines {
            listed.update(&key, Some(line));
        }

        // The runtime may still hold earlier versions, so their numbers must not be reused.
        let mut state = self.state.lock();
        *state = State { versions: state.versions, ..listed };
        self.synced.send_replace(true);
    }
}

/// Returns `NAME_SERVICE_HOST` and the related variables, or `None` if the Service has no cluster IP.
fn line_of(service: &Service) -> Option<Arc<str>> {
    let spec = service.spec.as_ref()?;
    let ip = spec.cluster_ip.as_deref().filter(|ip| !ip.is_empty() && *ip != "None")?;
    let ports = spec.ports.as_deref()?;
    let to_upper = |name: &str| name.to_uppercase().replace('-', "_");
    let name = to_upper(service.metadata.name.as_deref()?);
    let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };

    let mut pairs = vec![format!("{name}_SERVICE_HOST={ip}"), format!("{name}_SERVICE_PORT={}", ports.first()?.port)];
    for port in ports {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            pairs.push(format!("{name}_SERVICE_PORT_{}={}", to_upper(port_name), port.port));
        }
    }

    for (index, port) in ports.iter().enumerate() {
        let number = port.port;
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let scheme = protocol.to_lowercase();
        let url = format!("{scheme}://{host}:{number}");
        if index == 0 {
            pairs.push(format!("{name}_PORT={url}"));
        }
        let prefix = format!("{name}_PORT_{number}_{protocol}");
        pairs.push(format!("{prefix}={url} {prefix}_PROTO={scheme} {prefix}_PORT={number} {prefix}_ADDR={ip}"));
    }

    Some(pairs.join(" ").into())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn service(namespace: &str, name: &str, ip: &str) -> Service {
        let spec = json!({"clusterIP": ip, "ports": [{"port": 80}]});
        from_value(json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec})).unwrap()
    }

    #[test]
    fn pods_share_a_version_until_a_visible_service_changes() {
        let services = Services::new("epoch".to_owned());
        let pod: Pod = from_value(json!({"metadata": {"namespace": "team"}})).unwrap();
        services.apply(&service("team", "db", "10.96.0.7"));
        let first = services.variables(&pod);

        services.apply(&service("team", "db", "10.96.0.7"));
        services.apply(&service("team", "headless", "None"));
        services.apply(&service("other", "db", "10.96.0.8"));
        assert!(Arc::ptr_eq(&first, &services.variables(&pod)));

        services.apply(&service("default", "kubernetes", "10.96.0.1"));
        let second = services.variables(&pod);
        assert_ne!(first.version, second.version);
        assert_eq!(second.env.get("KUBERNETES_PORT"), Some("tcp://10.96.0.1:80"));
        assert_eq!(second.env.get("DB_PORT_80_TCP_ADDR"), Some("10.96.0.7"));

        services.state.lock().update(&ObjectKey::new("team", "db"), None);
        assert_eq!(services.variables(&pod).env.get("DB_SERVICE_HOST"), None);
        assert!(!services.state.lock().namespaces.contains_key("team"));
    }
}
