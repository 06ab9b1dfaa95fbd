//! Tests of the translation, on an in-memory cluster that applies its writes.

mod acme;
mod aliases;
mod auth_routes;
mod backend_tls;
mod claim_order;
mod class_aliases;
mod dropped_routes;
mod gateway;
mod gateway_service;
mod https_redirect;
mod incremental;
mod ingress;
mod isolated_backends;
mod listener_set;
mod listeners;
mod local_ca;
mod nginx;
mod ownership;
mod paths;
mod properties;
mod proxy_service;
mod references;
mod restrictions;
mod route;
mod security_policy;
mod solver;
mod static_addresses;
mod stream_routes;
mod traefik;
mod traffic;
mod unserved;

use std::{collections::BTreeMap, net::IpAddr, sync::LazyLock};

use api_client::ObjectKey;
use ingress_config::{Certificate, Match, PathMatch, Route, ValueMatch, compile_regex};
use k8s_openapi::{ByteString, api::core::v1::Namespace};
use kube::{Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::{
    COMPONENT, Settings,
    api::{gateway::GATEWAY_LABEL, items},
    snapshot::{ProxyNode, ServicePorts, Store, certificate_of, config_map_data, node_ips, secret_data, trimmed},
    writes::Action,
};

/// PEM chains and keys, which tests refer to by index.
static KEY_PAIRS: LazyLock<[(String, String); 3]> = LazyLock::new(|| {
    std::array::from_fn(|_| {
        let generated = rcgen::generate_simple_self_signed(["example.com".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    })
});

fn yaml(text: &str) -> Value {
    yaml::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Splits `namespace/name`. Cluster-scoped objects have only a name.
fn key(name: &str) -> ObjectKey {
    name.split_once('/').map_or_else(|| ObjectKey::new("", name), |(namespace, name)| ObjectKey::new(namespace, name))
}

#[derive(Clone)]
struct Cluster {
    objects: BTreeMap<(String, ObjectKey), Value>,
    /// Advances by a second for each new object and each reconcile.
    clock: i64,
    enabled: bool,
    settings: Settings,
    acme: Arc<crate::acme::State>,
    local_ca: Arc<crate::local_ca::State>,
    gateway_api_version: Option<String>,
}

impl Cluster {
    /// A cluster with the Gateway API CRDs, a node that serves ports 80 and 443, and in each of the namespaces `a` and
    /// `b` the Services `one`, `two` and `three`.
    fn new() -> Self {
        let mut cluster = Self {
            objects: BTreeMap::new(),
            clock: 0,
            enabled: true,
            settings: Settings::default(),
            acme: Arc::default(),
            local_ca: Arc::default(),
            gateway_api_version: Some("v1.6.1".to_owned()),
        };
        cluster.node("n1", "10.0.0.1", "{80: {hostPort: 80}, 443: {hostPort: 443}}");
        for namespace in ["a", "b"] {
            cluster.add("Namespace", namespace, "{}")["metadata"]["labels"] = json!({"team": namespace});
            for name in ["one", "two", "three"] {
                cluster.add("Service", &format!("{namespace}/{name}"), "{ports: [{name: web, port: 80}]}");
            }
        }
        cluster
    }

    fn tick(&mut self) -> Timestamp {
        self.clock += 1;
        Timestamp::from_second(self.clock).unwrap()
    }

    fn add(&mut self, kind: &str, name: &str, spec: &str) -> &mut Value {
        self.insert(kind, key(name), json!({"spec": yaml(spec)}))
    }

    fn insert(&mut self, kind: &str, key: ObjectKey, mut object: Value) -> &mut Value {
        let namespace = Some(&key.namespace).filter(|namespace| !namespace.is_empty());
        let metadata = json!({
            "name": key.name, "namespace": namespace, "uid": format!("{kind}/{key}"),
            "generation": 1, "creationTimestamp": self.tick(),
        });
        json_patch::merge(&mut object, &json!({"metadata": metadata}));
        self.objects.entry((kind.to_owned(), key)).insert_entry(object).into_mut()
    }

    fn node(&mut self, name: &str, ip: &str, ports: &str) -> &mut Value {
        let ports: BTreeMap<u16, Value> = yaml::from_str(ports).unwrap();
        let node = json!({
            "metadata": {"annotations": {"coracle.dev/ingress": json!({"ports": ports}).to_string()}},
            "status": {
                "addresses": [{"type": "InternalIP", "address": ip}],
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        self.insert("Node", key(name), node)
    }

    fn secret(&mut self, name: &str, key_pair: usize) -> &mut Value {
        let (chain, private_key) = &KEY_PAIRS[key_pair];
        let encode = |text: &str| ByteString(text.into());
        let data = json!({"tls.crt": encode(chain), "tls.key": encode(private_key), "password": encode("hunter2")});
        self.insert("Secret", key(name), json!({"data": data}))
    }

    fn opaque_secret(&mut self, name: &str, data: &[(&str, &str)]) -> &mut Value {
        let data: BTreeMap<_, _> = data.iter().map(|(key, value)| (key, ByteString(value.as_bytes().into()))).collect();
        self.insert("Secret", key(name), json!({"data": data}))
    }

    fn config_map(&mut self, name: &str, data: &[(&str, &str)]) -> &mut Value {
        let data: BTreeMap<_, _> = data.iter().copied().collect();
        self.insert("ConfigMap", key(name), json!({"data": data}))
    }

    /// Adds an Ingress with a `Prefix` path for each `(host, path, service)`.
    fn ingress(&mut self, name: &str, rules: &[(&str, &str, &str)]) -> &mut Value {
        let rule = |(host, path, service): &(&str, &str, &str)| {
            let path = json!({"path": path, "pathType": "Prefix", "backend": ingress_backend(service)});
            json!({"host": host, "http": {"paths": [path]}})
        };
        self.insert("Ingress", key(name), json!({"spec": {"rules": rules.iter().map(rule).collect::<Vec<_>>()}}))
    }

    fn gateway(&mut self, name: &str, listeners: &str) -> &mut Value {
        self.add("Gateway", name, &format!("{{gatewayClassName: coracle, listeners: {listeners}}}"))
    }

    fn get(&mut self, kind: &str, name: &str) -> &mut Value {
        self.objects.get_mut(&(kind.to_owned(), key(name))).unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    fn remove(&mut self, kind: &str, name: &str) {
        assert!(self.objects.remove(&(kind.to_owned(), key(name))).is_some());
    }

    fn store<K: Resource<DynamicType = ()> + DeserializeOwned, T>(&self, project: fn(K) -> Option<T>) -> Store<T> {
        let objects = self.objects.iter().filter(|((kind, _), _)| *kind == K::kind(&()));
        let decode = |object: &Value| api_client::decode(&object.to_string()).unwrap();
        Arc::new(
            objects.filter_map(|((_, key), object)| Some((key.clone(), Arc::new(project(decode(object))?)))).collect(),
        )
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot {
            settings: Arc::new(self.settings.clone()),
            ingress_classes: self.store(trimmed),
            ingresses: self.store(trimmed),
            gateway_classes: Some(self.store(trimmed)),
            gateway_api_version: self.gateway_api_version.clone(),
            gateways: self.store(trimmed),
            listener_sets: self.store(trimmed),
            tls_routes: self.store(trimmed),
            tcp_routes: self.store(trimmed),
            udp_routes: self.store(trimmed),
            backend_tls_policies: self.store(trimmed),
            http_routes: self.store(trimmed),
            grpc_routes: self.store(trimmed),
            reference_grants: self.store(trimmed),
            access_policies: vec![("SecurityPolicy", self.store(trimmed))],
            ingress_routes: vec![self.store(trimmed)],
            traefik_stream_routes: Vec::new(),
            network_policies: self.store(network_policy::IngressPolicy::of),
            backend_pods: self.store(network_policy::BackendPod::of),
            namespace_labels: self.store(|namespace: Namespace| namespace.metadata.labels),
            services: self.store(ServicePorts::of),
            gateway_services: self.store(with_gateway_label),
            gateway_slices: self.store(with_gateway_label),
            proxy_services: self.store(with_proxy_label),
            proxy_slices: self.store(with_proxy_label),
            nodes: ProxyNode::select(self.store(ProxyNode::of), &self.settings),
            node_ips: self.store(node_ips),
            virtual_ip: Some("10.0.0.200".to_owned()),
            certificates: self.store(|secret| Some(certificate_of(&secret))),
            secrets: self.store(|secret| Some(secret_data(secret))),
            config_maps: self.store(|config_map| Some(config_map_data(config_map))),
            acme: self.acme.clone(),
            local_ca: self.local_ca.clone(),
        }
    }

    /// Translates and applies the writes until there are none. An object needs two rounds: creation and status. Each
    /// round starts from the stored claims, like a new leader.
    fn reconcile(&mut self) -> Translation {
        for _ in 0..6 {
            let now = self.tick();
            let stored_claims = self.store(crate::claim_order::select);
            let mut translation = translate(&self.snapshot(), &ClaimOrder::load(&stored_claims), self.enabled, now);
            translation.writes.extend(translation.claim_order.diff(&stored_claims));
            if translation.writes.is_empty() {
                for virtual_host in &translation.virtual_hosts {
                    ingress_config::secret::encode(virtual_host).unwrap();
                    virtual_host.routes.iter().try_for_each(Route::validate).unwrap();
                }
                return translation;
            }
            translation.writes.into_iter().for_each(|write| self.apply(write));
        }
        panic!("the writes do not converge");
    }

    fn apply(&mut self, Write { kind, key, action, .. }: Write) {
        match action {
            Action::Create(mut object) if kind == "Service" => {
                let ip = format!("10.96.0.{}", self.clock);
                json_patch::merge(&mut object, &json!({"spec": {"clusterIP": ip, "clusterIPs": [ip]}}));
                self.insert(&kind, key, object);
            }
            Action::Create(object) | Action::Replace(object) => {
                self.insert(&kind, key, object);
            }
            Action::Delete => {
                self.objects.remove(&(kind, key));
            }
            Action::PatchStatus(status) => {
                let object = self.objects.get_mut(&(kind, key)).unwrap();
                let patch = json!({"status": status});
                json_patch::merge(object, &patch);
                object["metadata"]["managedFields"] = json!([{"manager": COMPONENT, "fieldsV1": field_set(&patch)}]);
            }
        }
    }

    /// Returns the conditions of a Gateway, or of its listener, as `Type=Status/Reason`.
    fn gateway_conditions(&mut self, name: &str, listener: Option<usize>) -> Vec<String> {
        let status = &self.get("Gateway", name)["status"];
        conditions(listener.map_or(status, |index| &status["listeners"][index]))
    }

    /// Returns the conditions of an HTTPRoute's first parent, as `Type=Status/Reason`.
    fn route_conditions(&mut self, name: &str) -> Vec<String> {
        conditions(&self.get("HTTPRoute", name)["status"]["parents"][0])
    }
}

fn with_gateway_label<K: Resource>(object: K) -> Option<K> {
    trimmed(object).filter(|object| object.labels().contains_key(GATEWAY_LABEL))
}

fn with_proxy_label<K: Resource>(object: K) -> Option<K> {
    trimmed(object).filter(|object| object.labels().contains_key(super::proxy_service::LABEL))
}

fn ingress_backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

/// Returns the `fieldsV1` of a merge patch.
fn field_set(patch: &Value) -> Value {
    let fields = patch.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    Value::Object(fields.map(|(name, value)| (format!("f:{name}"), field_set(value))).collect())
}

fn conditions(status: &Value) -> Vec<String> {
    let format = |condition: &Value| {
        let field = |name: &str| condition[name].as_str().unwrap().to_owned();
        format!("{}={}/{}", field("type"), field("status"), field("reason"))
    };
    items(&status["conditions"]).iter().map(format).collect()
}

#[derive(Debug, Clone, Default)]
struct Request<'a> {
    /// Defaults to [`CLIENT`].
    client: Option<IpAddr>,
    port: u16,
    host: &'a str,
    path: &'a str,
    method: &'a str,
    headers: &'a [(&'a str, &'a str)],
    query: &'a [(&'a str, &'a str)],
}

impl Request<'_> {
    fn satisfies(&self, matches: &Match) -> bool {
        let is_match = |pattern: &str, text: &str| compile_regex(pattern).unwrap().is_match(text.as_bytes());
        let has_all = |fields: &[ingress_config::FieldMatch], actual: &[(&str, &str)]| {
            fields.iter().all(|field| {
                actual.iter().filter(|(name, _)| *name == field.name).any(|(_, value)| match &field.value {
                    ValueMatch::Exact(exact) => exact == value,
                    ValueMatch::Regex(pattern) => is_match(pattern, value),
                })
            })
        };

        let path_matches = match &matches.path {
            PathMatch::Exact(path) => path == self.path,
            PathMatch::Prefix(prefix) => has_prefix(self.path, prefix),
            PathMatch::Regex(pattern) => is_match(pattern, self.path),
        };
        path_matches
            && matches.excluded_path.as_ref().is_none_or(|pattern| !is_match(pattern, self.path))
            && matches.method.as_ref().is_none_or(|method| method == self.method)
            && has_all(&matches.headers, self.headers)
            && has_all(&matches.query, self.query)
    }
}

fn has_prefix(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A model of the proxy.
impl Translation {
    /// Returns a virtual host on a TCP port of the nodes' addresses.
    fn virtual_host(&self, port: u16, name: &str) -> Option<&VirtualHost> {
        hosts::covering(&ingress_config::Host::Exact(name.to_owned())).find_map(|host| {
            let mut on_nodes = self.virtual_hosts.iter().filter(|candidate| {
                candidate.gateway.is_none()
                    && candidate.address.is_none()
                    && candidate.protocol != ingress_config::Protocol::Udp
            });
            on_nodes.find(|candidate| candidate.port == port && candidate.host == host)
        })
    }

    fn route(&self, request: &Request<'_>) -> Option<&Route> {
        self.virtual_host(request.port, request.host)?.routes.iter().find(|route| request.satisfies(&route.matches))
    }

    /// Returns the first backend as `namespace/name`, or the status of the proxy's own response.
    fn send(&self, request: &Request<'_>) -> String {
        let Some(route) = self.route(request) else { return "404".to_owned() };
        let client = request.client.unwrap_or(CLIENT.into());
        if !route.source_filters.iter().all(|filter| filter.admits(client)) {
            return "403".to_owned();
        }
        let service = route.backends.first().and_then(|backend| backend.service.as_ref());
        service.map_or("500".to_owned(), |service| format!("{}/{}", service.namespace, service.name))
    }

    /// Like [`Self::send`], for a URL with the scheme `http` or `https`.
    fn get(&self, url: &str) -> String {
        let (scheme, rest) = url.split_once("://").unwrap();
        let (host, path) = rest.split_at(rest.find('/').unwrap());
        self.send(&Request { port: if scheme == "https" { 443 } else { 80 }, host, path, ..Request::default() })
    }

    /// Returns the indices in [`KEY_PAIRS`] of a host's own certificates.
    fn certificates(&self, host: &str) -> Vec<usize> {
        let index_of = |certificate: &Certificate| {
            let parse = |(chain, key): &(String, String)| Certificate::from_pem(chain.as_bytes(), key.as_bytes());
            KEY_PAIRS.iter().position(|pair| parse(pair).as_ref() == Ok(certificate)).unwrap()
        };
        self.virtual_host(443, host).iter().flat_map(|host| &host.certificates).map(index_of).collect()
    }

    /// Returns the warnings as `namespace/name Reason: message`.
    fn events(&self) -> Vec<String> {
        let format = |warning: &Warning| format!("{} {}: {}", warning.source.key, warning.reason, warning.message);
        self.warnings.iter().map(format).collect()
    }
}

const CLIENT: [u8; 4] = [203, 0, 113, 1];
const NONE: [&str; 0] = [];
