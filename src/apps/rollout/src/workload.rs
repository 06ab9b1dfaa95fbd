//! One version of an app as Kubernetes objects, and the names by which a rollout recognises their parts.

use std::net::SocketAddr;

use serde_json::Value;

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
/// The name of a volume is this and its index.
pub const VOLUME_PREFIX: &str = "volume-";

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
    /// The host names of its Ingress.
    pub hosts: Vec<String>,
    /// The settings whose change is no removal.
    pub explicit: Explicit,
    /// An option that fails the rollout if the image turns out to be a Linux one.
    pub wasm_only_option: Option<&'static str>,
}

/// The settings of a version that its user has chosen, and that are not defaults.
#[derive(Debug, Clone, Copy, Default)]
pub struct Explicit {
    /// The container port.
    pub port: bool,
    /// The node port.
    pub node_port: bool,
    /// The number of Pods.
    pub replicas: bool,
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

    /// Returns the URL of a server at `address`.
    pub fn url(self, address: SocketAddr) -> String {
        format!("{}://{address}", self.scheme())
    }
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
