//! A hub and its sites, on loopback. `developer_loop::tutorial` has a fleet behind NAT.

mod access;
mod channels;
mod devices;
mod directories;
mod faults;
mod guards;
mod health;
mod link;
mod removal;
mod rollouts;
mod services;
mod stolen;
mod trust;
mod values;
mod waves;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, guest},
    developer_loop::{cli, expect_exit},
    http,
};

const CHANNEL: &str = "shop:stable";
const IMAGE: &str = "registry.coracle.internal/probe:v1";
const PORT: u16 = 8080;

/// A cluster whose registry has [`IMAGE`]. By default, it has no node.
struct Hub {
    cluster: Cluster,
}

impl Hub {
    fn start() -> Self {
        Self::on(Cluster::server())
    }

    fn on(cluster: Cluster) -> Self {
        let hub = Self { cluster };
        hub.coracle(0, &["image", "push", text(&guest("probe-http.wasm")), IMAGE]);
        hub.write_token();
        hub
    }

    /// Replaces the token of the sites.
    fn write_token(&self) {
        let (token, _) =
            self.coracle(0, &["token", "create", "--role=site", "--channel", CHANNEL, "--label=region=north"]);
        fs::write(self.file("token"), token).expect("write token");
    }

    /// Starts a site, and waits until it has reported.
    fn add_site(&self, name: &str, flags: &[&str]) -> Cluster {
        self.add_site_with(name, &self.cluster.url(), flags, Cluster::up_with)
    }

    /// Like [`Self::add_site`], with another URL of the hub and another constructor.
    fn add_site_with(&self, name: &str, url: &str, flags: &[&str], up: impl FnOnce(&[&str]) -> Cluster) -> Cluster {
        let token = self.file("token");
        let site = up(&[&["--hub", url, "--hub-token-file", text(&token), "--site-name", name], flags].concat());
        self.wait_for_site(name, "{.status.connected}=true");
        site
    }

    fn wait_for_site(&self, name: &str, condition: &str) {
        self.cluster.wait_for("create", &format!("site/{name}"));
        self.cluster.wait_for(&format!("jsonpath={condition}"), &format!("site/{name}"));
    }

    /// Asserts the exit code, and returns stdout and stderr.
    #[track_caller]
    fn coracle(&self, code: i32, arguments: &[&str]) -> (String, String) {
        expect_exit(code, &mut cli(&self.cluster, arguments))
    }

    /// Publishes `objects` to [`CHANNEL`], and returns the version's digest and stderr.
    #[track_caller]
    fn publish(&self, code: i32, objects: &[Value], flags: &[&str]) -> (String, String) {
        self.publish_to(CHANNEL, code, objects, flags)
    }

    #[track_caller]
    fn publish_to(&self, channel: &str, code: i32, objects: &[Value], flags: &[&str]) -> (String, String) {
        let dir = tempfile::tempdir().expect("create directory");
        for (number, object) in objects.iter().enumerate() {
            fs::write(dir.path().join(format!("{number}.json")), object.to_string()).expect("write manifest");
        }
        let (stdout, stderr) =
            self.coracle(code, &[&["channel", "publish", text(dir.path()), channel], flags].concat());
        (stdout.trim().split_once('@').unwrap_or_default().1.to_owned(), stderr)
    }

    /// Sets secrets of the app `shop` for `sites`, from the lines of an `.env` file. Returns stderr.
    #[track_caller]
    fn set_secrets(&self, code: i32, sites: &str, lines: &str) -> String {
        let file = self.file("secrets.env");
        fs::write(&file, lines).expect("write secrets");
        self.coracle(code, &["secret", "set", "--app=shop", "--env-file", text(&file), "--sites", sites]).1
    }

    /// Returns `coracle channel status` for [`CHANNEL`].
    fn spread(&self) -> Value {
        let output = cli(&self.cluster, &["channel", "status", CHANNEL, "-o", "json"]).output().expect("run coracle");
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Returns the entry of its first site.
    fn status(&self) -> Value {
        self.spread()["sites"][0].clone()
    }

    /// Waits until that entry has `state`, and returns its message.
    fn wait_for_state(&self, state: &str) -> String {
        self.cluster.poll(|| match self.status() {
            status if status["state"] == state => Ok(status["message"].as_str().unwrap_or_default().to_owned()),
            status => Err(format!("the site is not {state}: {status}")),
        })
    }

    /// Creates a key pair, and returns the paths of the private and the public key.
    fn create_key(&self, name: &str) -> [String; 2] {
        let [private, public] =
            ["key", "pub"].map(|extension| text(&self.file(&format!("{name}.{extension}"))).to_owned());
        expect_exit(0, Command::new("openssl").args(["genpkey", "-algorithm", "ed25519", "-out", &private]));
        expect_exit(0, Command::new("openssl").args(["pkey", "-in", &private, "-pubout", "-out", &public]));
        [private, public]
    }

    fn file(&self, name: &str) -> PathBuf {
        self.cluster.data().join(name)
    }
}

/// Returns an app that responds with its version, and has that in a ConfigMap too. The version `bad` never starts.
fn shop(version: &str) -> Vec<Value> {
    let mut container = json!({"name": "shop", "image": IMAGE, "ports": [{"containerPort": PORT}]});
    container["env"] = json!([{"name": "VERSION", "value": version}]);
    if version.starts_with("bad") {
        container["envFrom"] = json!([{"secretRef": {"name": "missing"}}]);
    }

    let labels = json!({"app": "shop"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let mut settings = config_map("settings");
    settings["data"] = json!({"version": version});
    vec![
        object("apps/v1", "Deployment", "shop", &json!({"selector": {"matchLabels": labels}, "template": template})),
        object("v1", "Service", "shop", &json!({"selector": labels, "ports": [{"port": PORT}]})),
        settings,
    ]
}

/// Like [`shop`], and the app needs the secrets `declared`. As a project does, it also takes any other.
fn shop_with_secrets(version: &str, declared: &[&str]) -> Vec<Value> {
    let mut objects = shop(version);
    let container = &mut objects[0]["spec"]["template"]["spec"]["containers"][0];
    container["envFrom"] = json!([{"secretRef": {"name": "shop-secrets", "optional": true}}]);
    let variable = |name| json!({"name": name, "valueFrom": {"secretKeyRef": {"name": "shop-secrets", "key": name}}});
    container["env"].as_array_mut().expect("a list").extend(declared.iter().map(variable));
    objects
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
}

fn shop_address(site: &Cluster) -> SocketAddr {
    let port = site.field("service/shop", ".spec.ports[0].port");
    SocketAddr::new(
        site.field("service/shop", ".spec.clusterIP").parse().expect("an IP"),
        port.parse().expect("a port"),
    )
}

/// Asserts that all objects of the app have `version`, and waits until its Service responds with that.
#[track_caller]
fn assert_serves(site: &Cluster, version: &str) {
    assert_eq!(site.field("configmap/settings", ".data.version"), version);
    assert_eq!(site.field("deployment/shop", ".spec.template.spec.containers[0].env[0].value"), version);

    wait_for_variable(site, "VERSION", version);
}

/// Waits until the app has this value of an environment variable. An unset one is empty.
#[track_caller]
fn wait_for_variable(site: &Cluster, name: &str, value: &str) {
    let address = shop_address(site);
    site.poll(|| match http::get(address, &format!("/env/{name}")) {
        Ok(response) if response.code == 200 && response.body == value => Ok(()),
        response => Err(format!("{name} is not {value:?}: {response:?}")),
    });
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}
