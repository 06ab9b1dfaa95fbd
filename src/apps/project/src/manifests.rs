//! The Kubernetes objects that run an app.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use cluster_network::exposed_ports::HOST_FIREWALL_ANNOTATION;
use pod_annotations::STARTUP_REQUEST;
use pod_annotations::written_files::{ROOT, TEMPORARY_FILES, WRITTEN_FILES};
use rollout::{
    health, linux_pod, migrations, secret,
    task::release,
    workload::{
        APP_LABEL, ASSETS_LABEL, Explicit, INGRESS_HOSTS, Kind, POD_NAME, REVISION_LABEL, SERVICE_HOSTS, Workload,
        escape,
    },
    written_files::links,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use spin_app::EventSource;

use crate::{
    Error, Reporter, Warning, autoscaler,
    detect::Adapter,
    detect::linux::APP_DIR,
    file::settings::{Autoscaling, Binding},
    migrations::Migrations,
    mounts::MountOptions,
    overrides::variable_env,
    package::Target,
};

/// The container port of a server.
pub const DEFAULT_PORT: u16 = 8080;
/// An adapter loads the app during each probe, which takes seconds on a slow or busy node.
const LOAD_TIMEOUT_SECONDS: u32 = 30;

/// The options that shape an app's objects. The caller sets the first group of fields, and the project file completes both.
#[derive(Debug, Clone, Default)]
pub struct WorkloadOptions {
    /// The number of Pods.
    pub replicas: Option<u16>,
    /// Environment variables. The last value of a name wins.
    pub env: Vec<(String, String)>,
    /// `.env` files, which `env` overrides.
    pub env_file: Vec<PathBuf>,
    /// Spin variables.
    pub variable: Vec<(String, String)>,
    /// Pod annotations.
    pub annotation: Vec<(String, String)>,
    /// The memory limit of each Pod.
    pub memory: Option<String>,
    /// The CPU limit of each Pod.
    pub cpu: Option<String>,
    /// The URL path of the health check, or [`health::NONE`].
    pub health: Option<String>,
    /// A command line. An empty one means none.
    pub release_command: Option<String>,
    /// The directory of the static files.
    pub assets: Option<PathBuf>,
    /// The static file that a single-page app serves for unknown paths.
    pub fallback: Option<String>,
    /// The patterns of paths that go to the handler even if there is a static file.
    pub handler_first: Option<Vec<String>>,
    /// Whether an image reference runs to completion.
    pub job: bool,
    /// Secrets, volumes and configuration files.
    pub mounts: MountOptions,
    /// The directory of the SQL migrations.
    pub migrations: Option<PathBuf>,
    /// The container port.
    pub port: Option<u16>,
    /// The node port of the Service.
    pub node_port: Option<u16>,
    /// The local port that the caller forwards, instead of a node port. 0 selects a free one.
    pub port_forward: Option<u16>,
    /// The host names of the Ingress.
    pub hosts: Vec<String>,
    /// Whether the Pods run in their node's network.
    pub host_network: bool,
    /// The arguments of a command.
    pub arguments: Vec<String>,

    /// Whether the app has a project file.
    pub has_project_file: bool,
    /// The names of the secrets that must be set.
    pub required_secrets: Vec<String>,
    pub(crate) autoscaling: Option<Autoscaling>,
    /// The environment variables below `env` and `variable`. Once read, it includes those of all files.
    pub(crate) base_env: Vec<(String, String)>,
    pub(crate) base_env_file: Option<PathBuf>,
    /// The patterns of the files that the app may lose.
    pub(crate) temporary: Vec<String>,
    pub(crate) triggers: Vec<EventSource>,
    pub(crate) bindings: BTreeMap<String, Binding>,
    /// The names of the state that a Python or Go builder accepts.
    pub(crate) cache_only: Vec<String>,
    /// The names of the parts of the project that may be [left out](crate::skipped).
    pub(crate) skip: Vec<String>,
    pub(crate) service_links: Option<bool>,
    /// The adapter that the build has put the app into.
    pub(crate) adapter: Option<Adapter>,
    /// Whether an app that is no server ignores `health`. `coracle init` sets the key before the kind is known.
    pub(crate) is_health_optional: bool,
    /// Whether the image is of the Linux target, or a reference, whose content is unknown.
    pub(crate) may_be_linux: bool,
    /// The architectures of the Linux target, in order. It is empty for any other image, and until they are selected.
    pub(crate) architectures: Vec<String>,
    /// The content of `migrations`, once read.
    pub(crate) migration_files: Option<Arc<Migrations>>,
}

/// The state of a deployed app that its next version depends on.
#[derive(Debug, Default)]
pub struct Existing {
    /// Whether the Secret of `coracle secret` exists.
    pub has_secrets: bool,
    /// The scale of its Deployment.
    pub replicas: Option<u16>,
    /// Whether it runs an image of the same repository without any health check, and so may be no server.
    pub is_unchecked: bool,
}

impl WorkloadOptions {
    /// Selects how an image runs. `exports` is `None` for a reference, whose content is unknown.
    ///
    /// # Errors
    /// Fails if an option does not apply to that kind.
    pub fn kind(&self, exports: Option<images::Kind>) -> Result<Kind, Error> {
        use images::Kind::{Command, Events, Http};

        let is_exposed = self.node_port.is_some() || self.port_forward.is_some() || !self.hosts.is_empty();
        let is_scaled = self.replicas.is_some() || self.autoscaling.is_some();
        let reason = match exports {
            Some(Command) if !self.triggers.is_empty() => "`triggers` need a handler, and this app is a command",
            None => return Ok(if self.job { Kind::Job } else { Kind::Http }),
            Some(Http | Events) if self.job => "--job needs a command, and this app is a handler",
            Some(Http) if self.arguments.is_empty() || self.adapter == Some(Adapter::Go) => return Ok(Kind::Http),
            Some(Http) => "an HTTP component takes no arguments; configure it with --env",
            Some(Events) if is_exposed || self.port.is_some() => {
                "--port, --node-port, --port-forward and --host need a server, and this app has no HTTP handler"
            }
            Some(Events) if self.autoscaling.is_some_and(|autoscaling| autoscaling.follows_traffic()) => {
                "an app without an HTTP handler can be autoscaled only by `cpu_percent`"
            }
            Some(Events) => return Ok(Kind::Worker),
            Some(Command) if self.port.is_some() => return Ok(Kind::TcpServer),
            Some(Command) if !is_exposed && !is_scaled => return Ok(Kind::Job),
            Some(Command) => {
                "--replicas, --node-port, --port-forward and --host need a server; give the command's --port"
            }
        };
        Err(Error::Inapplicable(reason))
    }

    /// Drops the health path of an app that is no server.
    ///
    /// # Errors
    /// Fails if a flag gave it.
    pub(crate) fn check_health(&mut self, kind: Kind, reporter: &Reporter) -> Result<(), Error> {
        if self.health.take_if(|_| !kind.is_server()).is_none() {
            return Ok(());
        }
        if !self.is_health_optional {
            return Err(Error::Inapplicable("--health needs a server, and this app has no port"));
        }
        reporter.report(Warning::HealthIgnored);
        Ok(())
    }

    /// Returns an option that has no effect on a Linux container.
    pub(crate) fn wasm_only_option(&self) -> Option<&'static str> {
        let options = [
            (self.has_migrations(), "`migrations` (--migrations); use a `release_command`"),
            (self.mounts.has_schema(), "`sqlite_schema` (--sqlite-schema); use a `release_command`"),
            (!self.triggers.is_empty(), "`triggers`"),
        ];
        options.into_iter().find_map(|(is_set, option)| is_set.then_some(option))
    }

    /// Whether the image is built for the Linux target.
    pub(crate) fn is_linux_target(&self) -> bool {
        !self.architectures.is_empty()
    }

    /// Returns the release command, unless it is absent or empty.
    pub fn release_command(&self) -> Option<&str> {
        self.release_command.as_deref().filter(|line| !line.is_empty())
    }

    /// Whether the app has a directory of migrations.
    pub fn has_migrations(&self) -> bool {
        self.migrations.is_some()
    }

    /// Returns the value of a Pod annotation, if an option sets it.
    pub fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations().remove(name)
    }

    /// Builds the objects that run `image`. If the options need a Secret, its name is `secret`. `defaults` are Pod
    /// annotations, which the options override.
    pub fn workload(
        &self,
        kind: Kind,
        target: &Target,
        image: &str,
        secret: &str,
        defaults: &[(&str, &str)],
        existing: &Existing,
    ) -> Workload {
        let Target { namespace, name } = target;
        let selector = json!({APP_LABEL: name});
        let metadata = json!({"name": name, "namespace": namespace, "labels": selector});
        let object = |api_version: &str, kind: &str, spec: Value| json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec});
        let template = self.template(kind, target, image, secret, defaults, existing);
        let replicas = self.scale(existing);
        let host_port = (self.host_network && kind.is_server()).then(|| self.port.unwrap_or(DEFAULT_PORT));

        let mut objects: Vec<Value> = self.mounts.claims(target).collect();
        let data = self.mounts.secret_data();
        if !data.is_empty() {
            let metadata = json!({"name": secret, "namespace": namespace, "labels": selector});
            objects.push(json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}));
        }
        objects.extend(self.migration_files.as_ref().map(|files| files.config_map(namespace, name)));
        if kind.is_server() && host_port.is_none() {
            let mut service = object("v1", "Service", self.service_spec(kind, &selector));
            // Only a node port that the user has asked for bypasses the firewall, as in Kubernetes.
            if service["spec"]["type"] == "NodePort" && self.node_port.is_none() {
                service["metadata"]["annotations"] = json!({HOST_FIREWALL_ANNOTATION: "true"});
            }
            objects.push(service);
        }
        if !self.hosts.is_empty() {
            objects.push(object("networking.k8s.io/v1", "Ingress", ingress_spec(kind, name, &self.hosts)));
        }

        objects.push(if kind == Kind::Job {
            object("batch/v1", "Job", json!({"backoffLimit": 0, "template": template}))
        } else {
            let strategy = match host_port {
                // A new Pod cannot be scheduled until the old one has released the port.
                Some(_) => json!({"type": "Recreate"}),
                // All new Pods start at once, and an old one is deleted only when its replacement is ready.
                None => json!({"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}}),
            };
            let mut deployment =
                json!({"selector": {"matchLabels": selector}, "strategy": strategy, "template": template});
            if let Some(replicas) = replicas {
                deployment["replicas"] = replicas.into();
            }
            object("apps/v1", "Deployment", deployment)
        });
        if let Some(autoscaling) = &self.autoscaling {
            objects.push(object(
                "autoscaling/v2",
                "HorizontalPodAutoscaler",
                autoscaler::spec(autoscaling, kind, name),
            ));
        }
        Workload {
            kind,
            replicas: replicas.unwrap_or(1),
            host_port,
            objects,
            hosts: self.hosts.clone(),
            explicit: Explicit {
                port: self.port.is_some(),
                node_port: self.node_port.is_some(),
                replicas: self.replicas.is_some(),
            },
            wasm_only_option: self.wasm_only_option(),
        }
    }

    /// Returns `spec.replicas`. A kept scale is repeated, because server-side apply resets a field that its manager
    /// omits. It is at least 1, because only a running version can pass its health check.
    fn scale(&self, existing: &Existing) -> Option<u16> {
        if self.replicas.is_some() || !self.has_project_file {
            return Some(self.replicas.unwrap_or(1));
        }

        let current = existing.replicas?.max(1);
        Some(self.autoscaling.map_or(current, |bounds| current.max(bounds.min).min(bounds.max.get())))
    }

    fn template(
        &self,
        kind: Kind,
        target: &Target,
        image: &str,
        secret: &str,
        defaults: &[(&str, &str)],
        existing: &Existing,
    ) -> Value {
        let name = &target.name;
        let mut pod = self.pod_spec(kind, target, image, secret);
        if let Some(probe) = self.startup_probe(kind, existing) {
            pod["containers"][0]["startupProbe"] = probe;
        }
        if self.host_network {
            pod["hostNetwork"] = true.into();
            pod["dnsPolicy"] = "ClusterFirstWithHostNet".into();
        }
        if let Some(is_enabled) = self.service_links {
            pod["enableServiceLinks"] = is_enabled.into();
        }
        if self.is_linux_target() {
            linux_pod::apply(&mut pod, &self.architectures);
        }
        self.mounts.mount(&mut pod, secret);
        if let Some(files) = &self.migration_files {
            files.attach(&mut pod, name);
        }
        if self.has_project_file || existing.has_secrets {
            secret::attach(&mut pod, name, &self.required_secrets);
        }
        let root_request = (self.is_linux_target() && self.health.is_none()).then_some((STARTUP_REQUEST.key, "true"));
        let files = self.file_annotations(kind, name);
        let files = files.iter().map(|(key, value)| (*key, value.as_str()));
        let annotations: BTreeMap<_, _> =
            defaults.iter().copied().chain(root_request).chain(files).chain(self.annotations()).collect();

        let mut hash = Sha256::new_with_prefix(pod.to_string());
        annotations.iter().for_each(|entry| hash.update(json!(entry).to_string()));
        let revision = hex::encode(&hash.finalize()[..5]);

        let mut metadata = json!({"labels": {APP_LABEL: name, REVISION_LABEL: revision}});
        if self.assets.is_some() {
            // The image differs too, so the revision does.
            metadata["labels"][ASSETS_LABEL] = "true".into();
        }
        if self.is_linux_target() {
            metadata["labels"][linux_pod::LABEL] = self.architectures.join(".").into();
        }
        if !annotations.is_empty() {
            metadata["annotations"] = json!(annotations);
        }
        json!({"metadata": metadata, "spec": pod})
    }

    /// Returns the annotations with which the nodes keep the files of a project's app, or of a server that was not written for Wasm.
    fn file_annotations(&self, kind: Kind, name: &str) -> Vec<(&'static str, String)> {
        let has_root_volume = self.mounts.mount_paths().any(|path| path == ROOT);
        let is_ordinary_server = matches!(self.adapter, Some(Adapter::Python | Adapter::Go));
        if !(self.has_project_file || is_ordinary_server) || (kind == Kind::Job && !has_root_volume) {
            return Vec::new();
        }

        let mut annotations = vec![(WRITTEN_FILES, name.to_owned())];
        if !self.temporary.is_empty() {
            annotations.push((TEMPORARY_FILES, self.temporary.join("\n")));
        }
        let links =
            BTreeMap::from_iter(self.mounts.linked_files().map(|(file, target)| (format!("{APP_DIR}/{file}"), target)));
        if !links.is_empty() {
            annotations.push((links::ANNOTATION, json!(links).to_string()));
        }
        annotations
    }

    fn annotations(&self) -> BTreeMap<&str, &str> {
        let mut annotations = self.mounts.annotations();
        annotations.extend(self.has_migrations().then_some(migrations::ANNOTATION));
        annotations.extend(self.release_command().map(|line| (release::ANNOTATION, line)));
        annotations.extend(self.annotation.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        annotations
    }

    fn pod_spec(&self, kind: Kind, target: &Target, image: &str, secret: &str) -> Value {
        let mut container = json!({"name": target.name, "image": image, "env": self.env(target, secret)});
        if !self.arguments.is_empty() {
            container["args"] = self.arguments.iter().map(|argument| escape(argument)).collect();
        }
        for (resource, limit) in [("memory", &self.memory), ("cpu", &self.cpu)] {
            if let Some(limit) = limit {
                container["resources"]["limits"][resource] = limit.as_str().into();
            }
        }
        if kind == Kind::Job {
            return json!({"restartPolicy": "Never", "containers": [container]});
        }

        if kind.is_server() {
            container["ports"] = json!([{"name": kind.scheme(), "containerPort": self.port.unwrap_or(DEFAULT_PORT)}]);
        }
        if kind == Kind::TcpServer {
            container["readinessProbe"] = json!({"tcpSocket": {"port": kind.scheme()}, "periodSeconds": 1});
        }
        json!({"containers": [container]})
    }

    fn startup_probe(&self, kind: Kind, existing: &Existing) -> Option<Value> {
        let is_exposed = self.port.is_some() || self.node_port.is_some() || !self.hosts.is_empty();
        let is_unchecked = existing.is_unchecked && !self.is_linux_target();
        let is_server = is_exposed || (kind.is_server() && self.triggers.is_empty() && !is_unchecked);
        let mut probe = match self.health.as_deref() {
            Some(health::NONE) => return None,
            Some(path) => health::startup_probe(Some(path), kind.scheme()),
            // The runtime listens for a Wasm handler, but a Linux container would be ready before it does.
            None if self.may_be_linux && is_server => health::startup_probe(None, kind.scheme()),
            None => return None,
        };
        if self.adapter.is_some() {
            probe["timeoutSeconds"] = LOAD_TIMEOUT_SECONDS.into();
        }
        Some(probe)
    }

    /// The last value of a repeated name wins, because server-side apply rejects duplicates.
    fn env(&self, target: &Target, secret: &str) -> Vec<Value> {
        let variables = self.variable.iter().map(|(name, value)| (variable_env(name), value));
        let given = self.base_env.iter().chain(&self.env).map(|(name, value)| (name.clone(), value)).chain(variables);

        // Without the defaulted `apiVersion`, this atomic field would conflict with a later `kubectl apply`.
        let field = json!({"apiVersion": "v1", "fieldPath": "metadata.name"});
        let pod_name = json!({"name": POD_NAME, "valueFrom": {"fieldRef": field}});
        let mut env = BTreeMap::from([(POD_NAME.to_owned(), pod_name)]);
        if self.adapter == Some(Adapter::Python) || self.is_linux_target() {
            let hosts = [(INGRESS_HOSTS, self.hosts.join(",")), (SERVICE_HOSTS, service_hosts(target))];
            for (name, value) in hosts.into_iter().filter(|(_, value)| !value.is_empty()) {
                env.insert(name.to_owned(), json!({"name": name, "value": value}));
            }
        }
        env.extend(given.map(|(name, value)| (name.clone(), json!({"name": name, "value": escape(value)}))));
        for name in self.mounts.secret_names() {
            let source = json!({"secretKeyRef": {"name": secret, "key": name}});
            env.insert(name.to_owned(), json!({"name": name, "valueFrom": source}));
        }
        env.into_values().collect()
    }

    fn service_spec(&self, kind: Kind, selector: &Value) -> Value {
        let number = self.port.filter(|_| kind == Kind::TcpServer).unwrap_or(80);
        let mut port = json!({"name": kind.scheme(), "port": number, "targetPort": kind.scheme()});
        if let Some(node_port) = self.node_port {
            port["nodePort"] = node_port.into();
        }

        let service_type = if self.port_forward.is_some() || !self.hosts.is_empty() { "ClusterIP" } else { "NodePort" };
        json!({"type": service_type, "selector": selector, "ports": [port]})
    }
}

fn service_hosts(Target { namespace, name }: &Target) -> String {
    format!("{name},{name}.{namespace},{name}.{namespace}.svc,{name}.{namespace}.svc.cluster.local")
}

fn ingress_spec(kind: Kind, service: &str, hosts: &[String]) -> Value {
    let backend = json!({"service": {"name": service, "port": {"name": kind.scheme()}}});
    let http = json!({"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]});
    json!({"rules": Vec::from_iter(hosts.iter().map(|host| json!({"host": host, "http": http})))})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_app_gets_its_own_host_names() {
        let hosts = vec!["a.example".to_owned(), "b.example".to_owned()];
        let options = WorkloadOptions { hosts, adapter: Some(Adapter::Python), ..WorkloadOptions::default() };

        let env = options.env(&Target { namespace: "shop".to_owned(), name: "cart".to_owned() }, "secret");

        let service = "cart,cart.shop,cart.shop.svc,cart.shop.svc.cluster.local";
        assert!(env.contains(&json!({"name": INGRESS_HOSTS, "value": "a.example,b.example"})), "{env:?}");
        assert!(env.contains(&json!({"name": SERVICE_HOSTS, "value": service})), "{env:?}");
    }
}
