//! The Kubernetes objects that run an app.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{CliError, values};

/// The label whose value is the app's name. All of the app's objects and Pods have it.
pub const APP_LABEL: &str = "coracle.dev/app";
/// The Pod label whose value is a hash of the Pod's spec.
pub const REVISION_LABEL: &str = "coracle.dev/revision";
const DEFAULT_PORT: u16 = 8080;

/// The options of `coracle run` that shape the objects.
#[derive(Debug, Args)]
pub struct WorkloadOptions {
    /// Number of Pods [default: 1]
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    replicas: Option<u16>,
    /// Environment variable. May be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = values::assignment)]
    env: Vec<(String, String)>,
    /// Spin variable. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = values::assignment)]
    variable: Vec<(String, String)>,
    /// Container port. A command that is given one runs as a server instead of a Job [default: 8080]
    #[arg(short, long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Node port of the Service. Defaults to a free one, which then stays the same
    #[arg(long, value_name = "PORT")]
    node_port: Option<u16>,
    /// Forward this port of 127.0.0.1, or a free one, to the app instead of exposing it on the nodes
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0", conflicts_with_all = ["node_port", "detach"])]
    pub port_forward: Option<u16>,
    /// Serve the app at this host name through an Ingress, instead of on a node port
    #[arg(long, value_name = "NAME", value_parser = values::ingress_host, conflicts_with_all = ["node_port", "port_forward"])]
    pub host: Option<String>,
    /// Arguments for a command
    #[arg(last = true)]
    arguments: Vec<String>,
}

/// How an app runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An HTTP component or Spin application, as a Deployment and a Service.
    Http,
    /// A command that listens on a TCP port, as a Deployment and a Service.
    TcpServer,
    /// A command that runs to completion.
    Job,
}

/// One version of an app.
#[derive(Debug)]
pub struct Workload {
    /// How it runs.
    pub kind: Kind,
    /// The desired number of Pods.
    pub replicas: usize,
    /// The value of [`REVISION_LABEL`].
    pub revision: String,
    /// The manifests, in the order in which they are applied.
    pub objects: Vec<Value>,
}

impl WorkloadOptions {
    /// Selects how an image runs.
    ///
    /// # Errors
    /// Fails if an option does not apply to that kind.
    pub fn kind(&self, serves_http: bool) -> Result<Kind, CliError> {
        let for_server =
            self.replicas.is_some() || self.node_port.is_some() || self.port_forward.is_some() || self.host.is_some();
        let reason = match (serves_http, self.port) {
            (true, _) if self.arguments.is_empty() => return Ok(Kind::Http),
            (true, _) => "an HTTP component takes no arguments; configure it with --env",
            (false, Some(_)) => return Ok(Kind::TcpServer),
            (false, None) if !for_server => return Ok(Kind::Job),
            (false, None) => {
                "--replicas, --node-port, --port-forward and --host need a server; give the command's --port"
            }
        };
        Err(CliError::Usage(reason.to_owned()))
    }

    /// Builds the objects that run `image`.
    pub fn workload(&self, kind: Kind, namespace: &str, name: &str, image: &str) -> Workload {
        let selector = json!({APP_LABEL: name});
        let object = |api_version: &str, kind: &str, spec: Value| {
            let metadata = json!({"name": name, "namespace": namespace, "labels": selector});
            json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
        };

        let pod = self.pod_spec(kind, name, image);
        let revision = hex::encode(&Sha256::digest(pod.to_string())[..5]);
        let template = json!({"metadata": {"labels": {APP_LABEL: name, REVISION_LABEL: revision}}, "spec": pod});
        let replicas = self.replicas.unwrap_or(1);

        let objects = if kind == Kind::Job {
            vec![object("batch/v1", "Job", json!({"backoffLimit": 0, "template": template}))]
        } else {
            let deployment = json!({
                "replicas": replicas,
                "selector": {"matchLabels": selector},
                // All new Pods start at once, and an old one is deleted only when its replacement is ready.
                "strategy": {"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}},
                "template": template,
            });
            let service = object("v1", "Service", self.service_spec(kind, &selector));
            let ingress =
                self.host.iter().map(|host| object("networking.k8s.io/v1", "Ingress", ingress_spec(kind, name, host)));
            [service].into_iter().chain(ingress).chain([object("apps/v1", "Deployment", deployment)]).collect()
        };
        Workload { kind, replicas: replicas.into(), revision, objects }
    }

    fn pod_spec(&self, kind: Kind, name: &str, image: &str) -> Value {
        let mut container = json!({"name": name, "image": image, "env": self.env()});
        if !self.arguments.is_empty() {
            container["args"] = self.arguments.iter().map(|argument| escape(argument)).collect();
        }
        if kind == Kind::Job {
            return json!({"restartPolicy": "Never", "containers": [container]});
        }

        container["ports"] = json!([{"name": kind.scheme(), "containerPort": self.port.unwrap_or(DEFAULT_PORT)}]);
        if kind == Kind::TcpServer {
            container["readinessProbe"] = json!({"tcpSocket": {"port": kind.scheme()}, "periodSeconds": 1});
        }
        json!({"containers": [container]})
    }

    /// The last value of a repeated name wins, because server-side apply rejects duplicates.
    fn env(&self) -> Vec<Value> {
        let variables =
            self.variable.iter().map(|(name, value)| (format!("SPIN_VARIABLE_{}", name.to_ascii_uppercase()), value));
        let given = self.env.iter().map(|(name, value)| (name.clone(), value)).chain(variables);

        // Without the defaulted `apiVersion`, this atomic field would conflict with a later `kubectl apply`.
        let field = json!({"apiVersion": "v1", "fieldPath": "metadata.name"});
        let pod_name = json!({"name": "POD_NAME", "valueFrom": {"fieldRef": field}});
        let mut env = BTreeMap::from([("POD_NAME".to_owned(), pod_name)]);
        env.extend(given.map(|(name, value)| (name.clone(), json!({"name": name, "value": escape(value)}))));
        env.into_values().collect()
    }

    fn service_spec(&self, kind: Kind, selector: &Value) -> Value {
        let number = self.port.filter(|_| kind == Kind::TcpServer).unwrap_or(80);
        let mut port = json!({"name": kind.scheme(), "port": number, "targetPort": kind.scheme()});
        if let Some(node_port) = self.node_port {
            port["nodePort"] = node_port.into();
        }

        let service_type = if self.port_forward.is_some() || self.host.is_some() { "ClusterIP" } else { "NodePort" };
        json!({"type": service_type, "selector": selector, "ports": [port]})
    }
}

impl Kind {
    /// The URL scheme of a server, which is also the name of its port.
    pub fn scheme(self) -> &'static str {
        if self == Self::Http { "http" } else { "tcp" }
    }
}

fn ingress_spec(kind: Kind, service: &str, host: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"name": kind.scheme()}}});
    json!({"rules": [{"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}]})
}

/// Prevents the kubelet from expanding `$(NAME)` and `$$`.
fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::run::Run;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        run: Run,
    }

    fn workload(serves_http: bool, arguments: &[&str]) -> Result<Workload, CliError> {
        let options = TestCli::parse_from([&["run"], arguments].concat()).run.workload;
        Ok(options.workload(options.kind(serves_http)?, "shop", "cart", "image"))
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

        let (service, rule) = (&objects[0]["spec"], &objects[1]["spec"]["rules"][0]);
        assert_eq!(service["type"], "ClusterIP");
        assert_eq!(rule["host"], "cart.example");
        assert_eq!(rule["http"]["paths"][0]["backend"]["service"]["port"]["name"], service["ports"][0]["name"]);
        assert!(workload(false, &["--host", "cart.example"]).unwrap_err().to_string().contains("--port"));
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
    fn revision_changes_with_the_pod_spec_only() {
        let revision = |arguments| workload(true, arguments).unwrap().revision;
        assert_eq!(revision(&[]), revision(&["--replicas", "3"]));
        assert_ne!(revision(&[]), revision(&["-e", "A=1"]));
    }
}
