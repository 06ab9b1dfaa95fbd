//! Damages each file of a data directory in turn while its host is off, and checks that the host returns to service.
//!
//! `CORACLE_SWEEP_PATHS=identity/,CURRENT` narrows a sweep to the paths that contain one of these strings.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use test_support::Process;

use super::stdout_or_stderr;
use crate::{
    cluster::guest,
    host_resources::kill_pods,
    http,
    network::lab::{Lab, has_condition, items},
    poll::{TIMEOUT, poll},
};

/// The index of the host whose files are damaged.
const HOST: usize = 1;
const CONTENT: &str = "intact";
/// The Pod of a sweep that has its key-value store in an SQLite file on a local volume.
const STORE_POD: &str = "store";
const VOLUMES: &str = "agent/volumes/";
/// How often a host may exit and be started again, as its service manager would do.
const RESTARTS_MAX: usize = 2;
/// Damage to these files must appear in a repair log. Others are rewritten at every start, or read only when needed.
const RECORDED: [&str; 4] = ["agent/identity/", "runtime/format", "images/images.json", "images/layers/"];

#[derive(Debug, Clone, Copy)]
enum Damage {
    FlipBit,
    Truncate,
    Empty,
    Delete,
}

#[test]
fn agent_recovers_from_a_sample_of_damaged_files() {
    let Some(site) = Site::start(1) else { return };
    site.run_sample(&[
        ("identity/kubelet-client.pem", Damage::FlipBit),
        ("identity/servers.json", Damage::Empty),
        ("images/images.json", Damage::Truncate),
        ("images/layers/", Damage::FlipBit),
    ]);
}

#[test]
fn server_recovers_from_a_sample_of_damaged_files() {
    let Some(site) = Site::start(3) else { return };
    site.run_sample(&[("server/store/db/CURRENT", Damage::Empty)]);
}

#[test]
fn sweep_of_an_agent() {
    let Some(site) = Site::start(1) else { return };
    site.sweep();
}

#[test]
fn sweep_of_one_of_three_servers() {
    let Some(site) = Site::start(3) else { return };
    site.sweep();
}

/// A cluster with a Wasm Pod and a Linux Pod on [`HOST`], which is off between rounds.
struct Site {
    lab: Lab,
    process: Option<Process>,
    /// Nothing repairs a volume, so [`STORE_POD`] may fail from then on.
    has_damaged_volume: bool,
}

impl Site {
    /// With one server, [`HOST`] is an agent.
    fn start(servers: usize) -> Option<Self> {
        let mut lab = Lab::on_segments(&vec![10; servers.max(2)])?;
        lab.servers = servers;
        lab.start(&[]);
        lab.coracle(0, &["image", "push", guest("probe-http.wasm").to_str().expect("valid path"), "probe-http:v1"]);
        lab.kubectl(&["create", "secret", "generic", "content", &format!("--from-literal=CONTENT={CONTENT}")]);

        let script = "mkdir -p /tmp/env; printf $CONTENT > /tmp/env/CONTENT; exec httpd -f -p 8080 -h /tmp";
        let wasm = json!({"image": "registry.coracle.internal/probe-http:v1"});
        let linux = json!({"image": lab.linux_image(), "command": ["sh", "-c", script]});
        for (name, mut container) in [("wasm", wasm), ("linux", linux)] {
            container["name"] = json!("c");
            container["imagePullPolicy"] = json!("IfNotPresent");
            container["envFrom"] = json!([{"secretRef": {"name": "content"}}]);
            let spec = json!({"nodeName": lab.node(HOST).name, "containers": [container]});
            lab.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}));
        }

        let mut site = Self { lab, process: None, has_damaged_volume: false };
        site.lab.poll(|| site.check_service(&[]));
        site.lab.power_off(HOST);
        if servers == 1 {
            fs::remove_file(site.lab.dir().join("token")).expect("remove the join token");
        }
        Some(site)
    }

    fn add_store_pod(&mut self) {
        let wasm = guest("probe-keyvalue.wasm");
        self.lab.coracle(0, &["image", "push", wasm.to_str().expect("valid path"), "probe-keyvalue:v1"]);
        self.lab.apply(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}}));
        self.lab.apply(&json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": STORE_POD, "annotations": {"coracle.dev/key-value": "file:/data"}},
            "spec": {
                "nodeSelector": {"kubernetes.io/hostname": self.lab.node(HOST).name},
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
                "containers": [{"name": "c", "image": "registry.coracle.internal/probe-keyvalue:v1",
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        }}));

        self.boot().expect("the Pod starts");
        assert!(self.files().keys().any(|pattern| pattern.starts_with(VOLUMES) && pattern.ends_with("key-value.db")));
    }

    fn sweep(mut self) {
        self.add_store_pod();

        let wanted = env::var("CORACLE_SWEEP_PATHS").unwrap_or_default();
        let patterns = self.files().into_keys().filter(|pattern| wanted.split(',').any(|part| pattern.contains(part)));
        let damages = [Damage::FlipBit, Damage::Truncate, Damage::Empty, Damage::Delete];
        let mut rounds = Vec::from_iter(patterns.flat_map(|pattern| damages.map(|damage| (pattern.clone(), damage))));
        rounds.sort_by_key(|(pattern, _)| pattern.starts_with(VOLUMES));
        self.run(&rounds);
    }

    /// Damages the first file whose path contains each string.
    fn run_sample(self, sample: &[(&str, Damage)]) {
        let files = self.files();
        let is_empty = |path: &Path| fs::metadata(path).expect("stat").len() == 0;
        let find = |part: &str| files.iter().find(|(pattern, path)| pattern.contains(part) && !is_empty(path));
        let rounds = sample.iter().map(|&(part, damage)| (find(part).expect(part).0.clone(), damage));
        self.run(&Vec::from_iter(rounds));
    }

    fn run(mut self, rounds: &[(String, Damage)]) {
        assert!(!rounds.is_empty(), "no file matches");
        let mut failures = Vec::new();
        for (pattern, damage) in rounds {
            // Some files, such as a store's tables, do not exist after every run.
            let Some(path) = self.files().remove(pattern) else { continue };
            let original = fs::read(&path).expect("read file");
            let repairs = self.repair_logs();
            if !damage.apply(&path, &original) {
                continue;
            }

            self.has_damaged_volume |= pattern.starts_with(VOLUMES);
            let Err(error) = self.boot() else {
                let must_record = RECORDED.iter().any(|part| pattern.contains(part)) && !pattern.ends_with(".copy");
                if must_record && self.repair_logs() == repairs {
                    failures.push(format!("{pattern}, {damage:?}: no repair was recorded"));
                }
                continue;
            };
            failures.push(format!("{pattern}, {damage:?}: {error}"));

            // The directory is missing if the host has set it aside.
            let _ = fs::write(&path, original);
            if let Err(error) = self.boot() {
                failures.push(format!("the sweep ends, because restoring {pattern} does not help: {error}"));
                break;
            }
        }
        assert!(failures.is_empty(), "{} of {} rounds failed:\n{}", failures.len(), rounds.len(), failures.join("\n"));
    }

    /// Starts the host, waits until it is in service, and cuts its power. An error ends with the tail of its log.
    fn boot(&mut self) -> Result<(), String> {
        let pods = self.lab.poll(|| self.get(&["pods"]));
        let old_containers = Vec::from_iter(items(&pods).iter().map(|pod| container_id(pod).clone()));
        let log = File::create(self.lab.log_path(HOST)).expect("create log");

        let mut starts = 0;
        let outcome = poll(TIMEOUT, || {
            if self.process.as_mut().is_none_or(|process| process.try_wait().expect("check process").is_some()) {
                if starts > RESTARTS_MAX {
                    return Ok(Err("the host exits at every start".to_owned()));
                }
                starts += 1;
                let output = || log.try_clone().expect("open log");
                self.process = Some(Process::spawn(self.lab.node_command(HOST).stdout(output()).stderr(output())));
            }
            self.check_service(&old_containers).map(Ok)
        });
        self.power_off();

        outcome.flatten().map_err(|error| {
            let log = fs::read_to_string(self.lab.log_path(HOST)).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            format!("{error}\n    {}", lines[lines.len().saturating_sub(5)..].join("\n    "))
        })
    }

    /// Checks that the node has reported new containers, that they serve, and that a server is a voter with the data.
    fn check_service(&self, old_containers: &[Value]) -> Result<(), String> {
        let host = self.lab.node(HOST);
        for pod in items(&self.get(&["pods"])?) {
            let is_store = pod["metadata"]["name"] == STORE_POD;
            if is_store && self.has_damaged_volume {
                continue;
            }

            if !has_condition(pod, "Ready") || old_containers.contains(container_id(pod)) {
                return Err(format!("a Pod has not started: {}", pod["status"]["containerStatuses"]));
            }
            let ip = pod["status"]["podIP"].as_str().and_then(|ip| ip.parse().ok()).ok_or("a Pod has no IP")?;
            let (path, expected) = if is_store { ("/keys", "") } else { ("/env/CONTENT", CONTENT) };
            match host.enter(|| http::get(SocketAddr::new(ip, 8080), path)) {
                Ok(response) if response.code == 200 && response.body == expected => {}
                response => return Err(format!("Pod {} responds with {response:?}", pod["metadata"]["name"])),
            }
        }

        if !has_condition(&self.get(&["node", &host.name])?, "Ready") {
            return Err("the Node is not ready".to_owned());
        }
        // This needs the kubelet's serving certificate and its CAs.
        stdout_or_stderr(&self.lab.try_kubectl(&["logs", "linux", "--request-timeout=10s"]))?;
        if self.lab.servers == 1 {
            return Ok(());
        }

        self.get(&["secret", "content", "--server", &format!("https://{}:6443", host.ipv4)])?;
        let mut list = self.lab.coracle_command(0);
        let list = list.args(["member", "list", "--data-dir"]).arg(self.lab.data(0));
        let members = stdout_or_stderr(&list.output().expect("run coracle"))?;
        // The third voter is listed as the leader.
        if members.matches("voter").count() == 2 && !members.contains("learner") { Ok(()) } else { Err(members) }
    }

    fn get(&self, arguments: &[&str]) -> Result<Value, String> {
        let arguments = [&["get", "--output=json", "--request-timeout=10s"], arguments].concat();
        serde_json::from_str(&stdout_or_stderr(&self.lab.try_kubectl(&arguments))?).map_err(|error| error.to_string())
    }

    fn power_off(&mut self) {
        self.process = None;

        // Unless a runtime holds the file, the PID in it is outdated or damaged, and must not be killed.
        let pid_file = self.lab.data(HOST).join("agent/runtime/runtime.pid");
        let is_locked = || File::open(&pid_file).is_ok_and(|file| file.try_lock_shared().is_err());
        if !is_locked() {
            let _ = fs::write(&pid_file, "");
        }
        kill_pods(&self.lab.data(HOST), 0);
        let _ = poll(TIMEOUT, || if is_locked() { Err(()) } else { Ok(()) });
    }

    /// Returns the host's regular files by [`pattern`]. Of several with one pattern, the newest counts.
    fn files(&self) -> BTreeMap<String, PathBuf> {
        let root = self.lab.data(HOST);
        let mut files = Vec::new();
        let mut dirs = vec![root.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).expect("read directory").flatten() {
                let path = entry.path();
                let data = entry.metadata().expect("stat");
                if data.is_dir() && path.extension().is_none_or(|extension| extension != "damaged") {
                    dirs.push(path);
                } else if data.is_file() {
                    files.push((data.mtime(), path));
                }
            }
        }

        files.sort();
        let relative = |path: &Path| path.strip_prefix(&root).expect("under the root").display().to_string();
        files.into_iter().map(|(_, path)| (pattern(&relative(&path)), path)).collect()
    }

    fn repair_logs(&self) -> [Option<Vec<u8>>; 3] {
        ["", "agent", "agent/runtime"].map(|dir| fs::read(self.lab.data(HOST).join(dir).join("repairs.json")).ok())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.power_off();
    }
}

impl Damage {
    /// Returns `false` if the file is too short for this damage.
    fn apply(self, path: &Path, original: &[u8]) -> bool {
        let middle = original.len() / 2;
        let damaged = match self {
            Self::Delete => fs::remove_file(path),
            _ if original.is_empty() => return false,
            Self::Empty => fs::write(path, ""),
            Self::Truncate => fs::write(path, &original[..middle]),
            Self::FlipBit => {
                let mut content = original.to_vec();
                content[middle] ^= 1;
                fs::write(path, content)
            }
        };
        damaged.expect("damage file");
        true
    }
}

/// Replaces the IDs and sequence numbers in a path, which change between runs, with `*`. Digests of images stay.
fn pattern(path: &str) -> String {
    if path.contains("/images/") || path.contains("/registry/") {
        return path.to_owned();
    }

    let is_separator = |character: char| !character.is_ascii_alphanumeric();
    let mask = |part: &str| {
        let word = part.trim_end_matches(is_separator);
        if word.bytes().any(|byte| byte.is_ascii_digit()) { part.replacen(word, "*", 1) } else { part.to_owned() }
    };
    path.split_inclusive(is_separator).map(mask).collect()
}

fn container_id(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]["containerID"]
}
