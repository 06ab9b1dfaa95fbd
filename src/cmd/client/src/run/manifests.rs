//! The Kubernetes objects that run an app.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::Args;
use cluster_network::exposed_ports::HOST_FIREWALL_ANNOTATION;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use spin_app::EventSource;

use super::{
    Target, autoscaler, linux_pod,
    mounts::{MountOptions, file_content},
    overrides::variable_env,
    project::Adapter,
};
use crate::{
    CliError, heading,
    migrations::{self, Migrations},
    output::print_hint,
    project_file::settings::{Autoscaling, Binding},
    rollout::health,
    secret,
    task::release,
    values,
};

/// The label whose value is the app's name. All of the app's objects and Pods have it.
pub const APP_LABEL: &str = "coracle.dev/app";
/// The Pod label whose value is a hash of the Pod's spec.
pub const REVISION_LABEL: &str = "coracle.dev/revision";
/// The Pod label that marks an image with static assets, so that a run can name their removal.
pub const ASSETS_LABEL: &str = "coracle.dev/assets";
/// The environment variable that every Pod gets.
pub const POD_NAME: &str = "POD_NAME";
/// The environment variable with the host names of the app's Ingress, separated by commas. Django accepts them.
pub const INGRESS_HOSTS: &str = "CORACLE_INGRESS_HOSTS";
/// The same for the app's Service.
pub const SERVICE_HOSTS: &str = "CORACLE_SERVICE_HOSTS";
/// Turns the name of a Spin variable, in upper case, into that of an environment variable.
pub const VARIABLE_PREFIX: &str = "SPIN_VARIABLE_";
/// The container port of a server.
pub const DEFAULT_PORT: u16 = 8080;
/// An adapter loads the app during each probe, which takes seconds on a slow or busy node.
const LOAD_TIMEOUT_SECONDS: u32 = 30;

/// The options of `coracle run` that shape the objects. The skipped fields come from the project file.
#[derive(Debug, Clone, Default, Args)]
pub struct WorkloadOptions {
    /// Number of Pods [default: 1]
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..), help_heading = heading::WORKLOAD)]
    pub replicas: Option<u16>,
    /// Environment variable. May be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = values::assignment, help_heading = heading::WORKLOAD)]
    pub(super) env: Vec<(String, String)>,
    /// File of NAME=VALUE lines with environment variables, which are not secret. May be repeated
    #[arg(long, value_name = "FILE", help_heading = heading::WORKLOAD)]
    pub(super) env_file: Vec<PathBuf>,
    /// Spin variable. A VALUE of @FILE reads a file. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable, help_heading = heading::WORKLOAD)]
    pub(super) variable: Vec<(String, String)>,
    /// Pod annotation. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = values::assignment, help_heading = heading::WORKLOAD)]
    pub(super) annotation: Vec<(String, String)>,
    /// Memory limit of each Pod, such as 128Mi
    #[arg(long, value_name = "QUANTITY", value_parser = values::size, help_heading = heading::WORKLOAD)]
    pub(super) memory: Option<String>,
    /// CPU limit of each Pod, such as 500m
    #[arg(long, value_name = "QUANTITY", value_parser = values::cpu, help_heading = heading::WORKLOAD)]
    pub(super) cpu: Option<String>,
    /// URL path that a new version must answer before it gets traffic, or `none` to skip the default check
    #[arg(long, value_name = "PATH", value_parser = values::health_path, help_heading = heading::WORKLOAD)]
    pub health: Option<String>,
    /// Command that must succeed once, with a new version's image, secrets and data, before that version gets traffic
    #[arg(long, value_name = "COMMAND", value_parser = release::validate, help_heading = heading::WORKLOAD)]
    pub(super) release_command: Option<String>,
    /// Directory of static files, which are served before the handler
    #[arg(long, value_name = "DIR", help_heading = heading::WORKLOAD)]
    pub(super) assets: Option<PathBuf>,
    /// File among the static files that a single-page app serves for unknown paths
    #[arg(long, value_name = "FILE", help_heading = heading::WORKLOAD)]
    pub(super) fallback: Option<String>,
    /// Pattern of paths, such as /admin/* or !/admin/*.css, whose requests go to the handler even if there is a file. May
    /// be repeated
    #[arg(long, value_name = "PATTERN", value_parser = values::route_pattern, help_heading = heading::WORKLOAD)]
    pub(super) handler_first: Option<Vec<String>>,
    /// Run an image reference to completion, instead of as an HTTP server
    #[arg(long, conflicts_with_all = ["port", "replicas", "node_port", "port_forward", "hosts"], help_heading = heading::WORKLOAD)]
    pub(super) job: bool,
    #[command(flatten)]
    pub(super) mounts: MountOptions,
    /// Directory of SQL migrations. Each runs once on the default SQLite database, before the new version gets traffic
    #[arg(long, value_name = "DIR", conflicts_with = "sqlite_schema", help_heading = heading::STORAGE)]
    pub(super) migrations: Option<PathBuf>,
    /// Container port. A command that is given one runs as a server instead of a Job [default: 8080]
    #[arg(short, long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..), help_heading = heading::NETWORKING)]
    pub port: Option<u16>,
    /// Node port of the Service, which bypasses the nodes' firewalls. Defaults to a free one, which stays the same and does not
    #[arg(long, value_name = "PORT", help_heading = heading::NETWORKING)]
    pub node_port: Option<u16>,
    /// Forward this port of 127.0.0.1, or a free one, to the app instead of exposing it on the nodes
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0", conflicts_with_all = ["node_port", "detach"], help_heading = heading::NETWORKING)]
    pub port_forward: Option<u16>,
    /// Serve the app at this host name through an Ingress, instead of on a node port. May be repeated
    #[arg(long = "host", value_name = "NAME", value_parser = values::ingress_host, conflicts_with_all = ["node_port", "port_forward"], help_heading = heading::NETWORKING)]
    pub hosts: Vec<String>,
    /// Run in the node's network, where localhost is the node. A server listens on --port there, and gets no Service
    #[arg(long, conflicts_with_all = ["node_port", "port_forward", "hosts"], help_heading = heading::NETWORKING)]
    pub host_network: bool,
    /// Arguments for a command
    #[arg(last = true)]
    pub(super) arguments: Vec<String>,

    /// Whether the app has a project file.
    #[arg(skip)]
    pub has_project_file: bool,
    /// The names of the secrets that must be set.
    #[arg(skip)]
    pub required_secrets: Vec<String>,
    #[arg(skip)]
    pub(super) autoscaling: Option<Autoscaling>,
    /// The environment variables below `env` and `variable`. Once read, it includes those of all files.
    #[arg(skip)]
    pub(super) base_env: Vec<(String, String)>,
    #[arg(skip)]
    pub(super) base_env_file: Option<PathBuf>,
    #[arg(skip)]
    pub(super) triggers: Vec<EventSource>,
    #[arg(skip)]
    pub(super) bindings: BTreeMap<String, Binding>,
    #[arg(skip)]
    pub(super) service_links: Option<bool>,
    /// The adapter that the build has put the app into.
    #[arg(skip)]
    pub(super) adapter: Option<Adapter>,
    /// Whether an app that is no server ignores `health`. `coracle init` sets the key before the kind is known.
    #[arg(skip)]
    pub(super) is_health_optional: bool,
    /// Whether the image is of the Linux target, or a reference, whose content is unknown.
    #[arg(skip)]
    pub(super) may_be_linux: bool,
    /// The architectures of the Linux target, in order. It is empty for any other image, and until they are selected.
    #[arg(skip)]
    pub(super) architectures: Vec<String>,
    /// The content of `migrations`, once read.
    #[arg(skip)]
    pub(super) migration_files: Option<Arc<Migrations>>,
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

/// How an app runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An HTTP component or Spin application, as a Deployment and a Service.
    Http,
    /// A command that listens on a TCP port, as a Deployment and a Service.
    TcpServer,
    /// A handler of messages or timers, as a Deployment.
    Worker,
    /// A command that runs to completion.
    Job,
}

/// One version of an app.
#[derive(Debug)]
pub struct Workload {
    /// How it runs.
    pub kind: Kind,
    /// The desired number of Pods.
    pub replicas: u16,
    /// The port on the node, for a server in the host's network.
    pub host_port: Option<u16>,
    /// The manifests, in the order in which they are applied.
    pub objects: Vec<Value>,
}

impl WorkloadOptions {
    /// Selects how an image runs. `exports` is `None` for a reference, whose content is unknown.
    ///
    /// # Errors
    /// Fails if an option does not apply to that kind.
    pub fn kind(&self, exports: Option<images::Kind>) -> Result<Kind, CliError> {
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
        Err(CliError::Usage(reason.to_owned()))
    }

    /// Drops the health path of an app that is no server.
    ///
    /// # Errors
    /// Fails if a flag gave it.
    pub(super) fn check_health(&mut self, kind: Kind) -> Result<(), CliError> {
        if self.health.take_if(|_| !kind.is_server()).is_none() {
            return Ok(());
        }
        if !self.is_health_optional {
            return Err(CliError::Usage("--health needs a server, and this app has no port".to_owned()));
        }
        print_hint("warning: `health` is ignored, because this app has no port");
        Ok(())
    }

    /// Returns an option that has no effect on a Linux container.
    pub(super) fn wasm_only_option(&self) -> Option<&'static str> {
        let options = [
            (self.has_migrations(), "`migrations` (--migrations); use a `release_command`"),
            (self.mounts.has_schema(), "`sqlite_schema` (--sqlite-schema); use a `release_command`"),
            (!self.triggers.is_empty(), "`triggers`"),
        ];
        options.into_iter().find_map(|(is_set, option)| is_set.then_some(option))
    }

    /// Whether the image is built for the Linux target.
    pub(super) fn is_linux_target(&self) -> bool {
        !self.architectures.is_empty()
    }

    /// Returns the release command, unless it is absent or empty.
    pub(super) fn release_command(&self) -> Option<&str> {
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
    pub(super) fn workload(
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

        let mut objects: Vec<Value> = self.mounts.claims(namespace).collect();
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
        Workload { kind, replicas: replicas.unwrap_or(1), host_port, objects }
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
        let annotations: BTreeMap<_, _> = defaults.iter().copied().chain(self.annotations()).collect();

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

impl Kind {
    /// Whether the app listens on a port.
    pub fn is_server(self) -> bool {
        matches!(self, Self::Http | Self::TcpServer)
    }

    /// The URL scheme of a server, which is also the name of its port.
    pub fn scheme(self) -> &'static str {
        if self == Self::Http { "http" } else { "tcp" }
    }
}

/// Reads `@FILE` as `spin up` does. Any other value that starts with `@` is text.
fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = values::assignment(text)?;
    match value.strip_prefix('@') {
        Some(path) if Path::new(path).exists() => return Ok((name, file_content(path)?)),
        Some(path) => print_hint(&format!("warning: there is no file {path:?}, so the variable {name} is {value:?}")),
        None => {}
    }
    Ok((name, value))
}

fn service_hosts(Target { namespace, name }: &Target) -> String {
    format!("{name},{name}.{namespace},{name}.{namespace}.svc,{name}.{namespace}.svc.cluster.local")
}

fn ingress_spec(kind: Kind, service: &str, hosts: &[String]) -> Value {
    let backend = json!({"service": {"name": service, "port": {"name": kind.scheme()}}});
    let http = json!({"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]});
    json!({"rules": Vec::from_iter(hosts.iter().map(|host| json!({"host": host, "http": http})))})
}

/// Prevents the kubelet from expanding `$(NAME)` and `$$`.
pub fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// Appends to a list of a manifest, and creates the list if it is missing.
pub fn push_item(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = Value::Array(vec![item]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::parse_workload;

    fn workload(serves_http: bool, arguments: &[&str]) -> Result<Workload, CliError> {
        let options = parse_workload(arguments);
        let exports = if serves_http { images::Kind::Http } else { images::Kind::Command };
        let target = Target { namespace: "shop".to_owned(), name: "cart".to_owned() };
        Ok(options.workload(options.kind(Some(exports))?, &target, "image", "cart-secret", &[], &Existing::default()))
    }

    fn container(workload: &Workload) -> &Value {
        &workload.objects.last().unwrap()["spec"]["template"]["spec"]["containers"][0]
    }

    #[test]
    fn command_is_a_job_unless_it_has_a_port() {
        assert_eq!(workload(false, &[]).unwrap().objects[0]["kind"], "Job");

        let server = workload(false, &["--port", "7000"]).unwrap();
        assert_eq!(server.objects[0]["spec"]["ports"][0]["port"], 7000);
        assert_eq!(container(&server)["ports"][0]["containerPort"], 7000);
    }

    #[test]
    fn host_replaces_the_node_port_with_an_ingress() {
        let objects = workload(false, &["--port", "7000", "--host", "cart.example"]).unwrap().objects;

        let service = &objects[0]["spec"];
        let rule = &objects[1]["spec"]["rules"][0];
        assert_eq!(service["type"], "ClusterIP");
        assert_eq!(rule["host"], "cart.example");
        assert_eq!(rule["http"]["paths"][0]["backend"]["service"]["port"]["name"], service["ports"][0]["name"]);
        assert!(workload(false, &["--host", "cart.example"]).unwrap_err().to_string().contains("--port"));
    }

    #[test]
    fn only_a_node_port_that_was_not_requested_honors_the_firewall() {
        let annotations = |arguments| workload(true, arguments).unwrap().objects[0]["metadata"]["annotations"].clone();

        assert_eq!(annotations(&[]), json!({HOST_FIREWALL_ANNOTATION: "true"}));
        assert_eq!(annotations(&["--node-port", "30080"]), Value::Null);
    }

    #[test]
    fn options_that_do_not_apply_are_rejected() {
        assert!(workload(false, &["--replicas", "2"]).unwrap_err().to_string().contains("--port"));
        assert!(workload(true, &["--", "x"]).unwrap_err().to_string().contains("no arguments"));
    }

    #[test]
    fn last_value_of_a_repeated_variable_wins() {
        let arguments = ["-e", "A=1", "-e", "A=b=2", "-e", "POD_NAME=x", "--variable", "api_key=k"];
        let expected = json!([
            {"name": "A", "value": "b=2"},
            {"name": "POD_NAME", "value": "x"},
            {"name": "SPIN_VARIABLE_API_KEY", "value": "k"},
        ]);
        assert_eq!(container(&workload(true, &arguments).unwrap())["env"], expected);
    }

    #[test]
    fn python_app_gets_its_own_host_names() {
        let mut options = parse_workload(&["--host", "a.example", "--host", "b.example"]);
        options.adapter = Some(Adapter::Python);

        let env = options.env(&Target { namespace: "shop".to_owned(), name: "cart".to_owned() }, "secret");

        let service = "cart,cart.shop,cart.shop.svc,cart.shop.svc.cluster.local";
        assert!(env.contains(&json!({"name": INGRESS_HOSTS, "value": "a.example,b.example"})), "{env:?}");
        assert!(env.contains(&json!({"name": SERVICE_HOSTS, "value": service})), "{env:?}");
    }

    #[test]
    fn variable_is_read_from_a_file_that_exists() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[1]").unwrap();

        assert_eq!(variable(&format!("rules=@{}", file.path().display())).unwrap().1, "[1]");
        assert_eq!(variable("owner=@alice").unwrap().1, "@alice");
    }

    #[test]
    fn sqlite_annotation_overrides_the_first_volume() {
        let sqlite = |arguments: &[&str]| {
            let options = parse_workload(arguments);
            options.annotation(pod_annotations::SQLITE.key).map(str::to_owned)
        };

        assert_eq!(sqlite(&[]), None);
        assert_eq!(sqlite(&["-v", "a:/a", "-v", "b:/b"]).as_deref(), Some("/a"));
        assert_eq!(sqlite(&["-v", "a:/a", "--annotation", "coracle.dev/sqlite=cluster"]).as_deref(), Some("cluster"));
    }

    #[test]
    fn revision_changes_with_the_pod_spec_only() {
        let revision = |arguments| {
            workload(true, arguments).unwrap().objects[1]["spec"]["template"]["metadata"]["labels"][REVISION_LABEL]
                .take()
        };
        assert_eq!(revision(&[]), revision(&["--replicas", "3"]));
        assert_ne!(revision(&[]), revision(&["-e", "A=1"]));
    }
}
