//! `coracle snapshot`. `backup_docs` covers schedules and several servers.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
    runtime::watcher::{self, Event},
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use test_support::Process;
use tokio::runtime::Runtime;

use super::Servers;
use crate::{
    cluster::{Cluster, coracle, guest, root},
    cluster_registry::counter_pod,
    http,
    process::{assert_fails, succeeded},
};

const INFORMERS: usize = 20;
const WRITERS: usize = 4;
/// The number of objects that a writer keeps.
const WINDOW: usize = 25;

/// The `resourceVersion` of each object, by name.
type Cache = BTreeMap<String, String>;

fn text(path: &Path) -> &str {
    path.to_str().expect("valid string")
}

impl Servers {
    /// Saves a snapshot of the first server.
    pub(super) fn save(&self) -> PathBuf {
        succeeded(self.subcommand(0, &["snapshot", "save"])).0.into()
    }

    /// Restores the snapshot of another cluster as the first server.
    pub(super) fn restore_with_key(&self, file: &Path, keys: &Path) {
        succeeded(self.subcommand(0, &["snapshot", "restore", text(file), "--key-file", text(keys), "--force"]));
    }

    /// Restores with the first server's key.
    fn restore(&self, server: usize, file: &Path) -> Output {
        self.subcommand(server, &["snapshot", "restore", text(file), "--key-file", text(&self.key_file(0))])
    }

    fn keyring(&self, server: usize) -> Value {
        let json = fs::read(self.data(server).join("server/pki/keyring.json")).expect("read keyring");
        serde_json::from_slice(&json).expect("valid JSON")
    }

    /// Waits until a server has saved a snapshot with its current CAs and service account keys, and returns the file.
    fn wait_for_snapshot_of_keyring(&self, server: usize) -> PathBuf {
        let version = self.keyring(server)["version"].as_u64().expect("a version");
        let pki_version = |path: &Path| {
            let bytes = fs::read(path).ok()?;
            let header: Value = serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1)?).ok()?;
            header["pkiVersion"].as_u64()
        };

        self.poll(|| {
            let entries = fs::read_dir(self.data(server).join("snapshots")).map_err(|error| error.to_string())?;
            let mut paths = entries.flatten().map(|entry| entry.path());
            let found = paths.find(|path| text(path).ends_with(".snapshot") && pki_version(path) == Some(version));
            found.ok_or_else(|| format!("server {server} has no snapshot of PKI version {version}"))
        })
    }
}

async fn connect(kubeconfig: &Path) -> Api<ConfigMap> {
    Api::namespaced(crate::watch::connect(kubeconfig).await.expect("create client"), "default")
}

/// Maintains a cache as an informer does: it resumes its watch after an error, and lists again only after 410.
async fn inform(api: Api<ConfigMap>, config: watcher::Config, cache: Arc<Mutex<Cache>>) {
    let entry = |object: &ConfigMap| (object.name_any(), object.resource_version().unwrap_or_default());
    let mut events = api_client::watcher(api, config);
    let mut listed = Cache::new();
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(object)) => listed.extend([entry(&object)]),
            Ok(Event::InitDone) => *cache.lock().expect("lock cache") = listed.clone(),
            Ok(Event::Apply(object)) => cache.lock().expect("lock cache").extend([entry(&object)]),
            Ok(Event::Delete(object)) => {
                cache.lock().expect("lock cache").remove(&object.name_any());
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Creates `WRITER-N`, updates its predecessor and deletes the oldest, until a request fails. Counts finished rounds.
async fn write(api: Api<ConfigMap>, writer: String, rounds: Arc<AtomicUsize>) -> kube::Result<()> {
    for round in 0..5000_usize {
        for name in (round.saturating_sub(1)..=round).map(|number| format!("{writer}-{number}")) {
            let data = json!({"round": round.to_string()});
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
            api.patch(&name, &PatchParams::apply("test"), &Patch::Apply(object)).await?;
        }
        if let Some(oldest) = round.checked_sub(WINDOW) {
            api.delete(&format!("{writer}-{oldest}"), &DeleteParams::default()).await?;
        }
        rounds.store(round + 1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn every_informer_converges_after_a_snapshot_under_load_is_restored_elsewhere() {
    let mut servers = Servers::form(1);
    let runtime = Runtime::new().expect("create runtime");
    let kubeconfig = servers.data(0).join("admin.kubeconfig");
    let api = runtime.block_on(connect(&kubeconfig));
    let caches: Vec<Arc<Mutex<Cache>>> = (0..INFORMERS).map(|_| Arc::default()).collect();
    let configs = [watcher::Config::default(), watcher::Config::default().streaming_lists()];
    for (cache, config) in caches.iter().zip(configs.iter().cycle()) {
        runtime.spawn(inform(api.clone(), config.clone(), cache.clone()));
    }

    let list = |servers: &Servers| -> Cache {
        let list = servers.poll(|| runtime.block_on(api.list(&ListParams::default())).map_err(|it| it.to_string()));
        list.iter().map(|object| (object.name_any(), object.resource_version().unwrap_or_default())).collect()
    };
    let assert_caches_converge = |servers: &Servers| {
        servers.poll(|| {
            let stored = list(servers);
            let stale = caches.iter().filter(|cache| *cache.lock().expect("lock cache") != stored).count();
            if stale == 0 { Ok(()) } else { Err(format!("{stale} caches differ from the store")) }
        });
    };

    let rounds: [Arc<AtomicUsize>; WRITERS] = Default::default();
    let spawn = |writer: usize| runtime.spawn(write(api.clone(), format!("w{writer}"), rounds[writer].clone()));
    let writers: Vec<_> = (0..WRITERS).map(spawn).collect();
    let progress = || rounds.each_ref().map(|rounds| rounds.load(Ordering::Relaxed));
    let advance = |servers: &Servers, by: usize| {
        let start = progress();
        let is_done = || progress().iter().zip(start).all(|(now, start)| *now >= start + by);
        servers.poll(|| is_done().then(progress).ok_or_else(|| format!("the writers are at {:?}", progress())))
    };

    let acknowledged = advance(&servers, WINDOW);
    let file = servers.save();
    let finished = progress();
    advance(&servers, 10);
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    assert_caches_converge(&servers);
    let before = list(&servers);

    // The new server takes over the address. The informers keep their credentials and their resource versions.
    servers.kill(0);
    servers.ports.push(servers.ports[0]);
    servers.processes.push(None);
    succeeded(servers.restore(1, &file));
    servers.start(1, None);

    let restored = list(&servers);
    for writer in 0..WRITERS {
        let numbers = restored.keys().filter_map(|name| name.strip_prefix(&format!("w{writer}-"))?.parse().ok());
        let numbers: Vec<usize> = numbers.collect();
        let oldest = numbers.iter().min().expect("objects");
        let newest = numbers.iter().max().expect("objects");
        assert!((acknowledged[writer] - 1..=finished[writer] + 1).contains(newest), "{numbers:?}");
        let is_consistent = numbers.len() == newest - oldest + 1 && (WINDOW..=WINDOW + 1).contains(&numbers.len());
        assert!(is_consistent, "not a single point in time: {numbers:?}");
    }
    assert_ne!(restored, before);

    servers.create(1, &["configmap", "after"]);
    let revision = |version: &String| version.parse::<u64>().expect("valid number");
    assert!(Some(revision(&list(&servers)["after"])) > before.values().map(revision).max());
    assert_caches_converge(&servers);
}

/// Returns a digest of each file under `dir`.
fn contents(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut contents = BTreeMap::new();
    for path in fs::read_dir(dir).expect("list directory").map(|entry| entry.expect("list directory").path()) {
        if path.is_dir() {
            contents.extend(self::contents(&path));
        }
        // The ballast is large and holds no data.
        let bytes = if path.is_dir() || path.ends_with("ballast") { Ok(Vec::new()) } else { fs::read(&path) };
        contents.insert(path, hex::encode(Sha256::digest(bytes.expect("read file"))));
    }
    contents
}

#[test]
fn unusable_snapshot_is_rejected_before_anything_changes() {
    let mut servers = Servers::form(1);
    let file = servers.save();
    assert_fails(servers.subcommand(0, &["snapshot", "save", text(&file)]), "already exists");
    let as_user = servers.kubectl(0, &["--as=user", "create", "--raw", "/coracle/v1/snapshot", "-f", "/dev/null"]);
    assert!(as_user.as_ref().is_err_and(|error| error.contains("Forbidden")), "{as_user:?}");
    assert_fails(servers.restore(0, &file), "is in use by process");
    assert_fails(servers.restore(1, &file), "of the snapshot's cluster is reachable");

    servers.kill(0);
    let before = contents(&servers.data(0));
    let intact = fs::read(&file).expect("read snapshot");
    let damaged = servers.dir.path().join("damaged.snapshot");
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    for (bytes, message) in [
        (&intact[..intact.len() - 1], "truncated or corrupt"),
        (&intact[..intact.len() / 2], "truncated or corrupt"),
        (&flipped, "truncated or corrupt"),
        (&[], "not a Coracle snapshot"),
    ] {
        fs::write(&damaged, bytes).expect("write snapshot");
        assert_fails(servers.subcommand(0, &["snapshot", "list", "--verify", text(&damaged)]), "failed verification");
        (0..2).for_each(|server| assert_fails(servers.restore(server, &damaged), message));
    }

    let other_keys = root().join("tests/e2e/servers/formats/snapshot-1.keys");
    let missing = "failed to find the snapshot's encryption key";
    assert_fails(
        servers.subcommand(0, &["snapshot", "restore", text(&file), "--key-file", text(&other_keys)]),
        missing,
    );
    assert_fails(servers.subcommand(1, &["snapshot", "restore", text(&file)]), missing);

    assert_eq!(contents(&servers.data(0)), before);
    assert!(!servers.data(1).exists());
}

#[test]
fn interrupted_restore_loses_nothing() {
    let mut servers = Servers::form(1);
    servers.create(0, &["secret", "generic", "saved"]);
    let file = servers.save();
    servers.create(0, &["secret", "generic", "later"]);
    servers.kill(0);
    succeeded(servers.restore(1, &file));
    let server_dir = servers.data(0).join("server");
    let secrets = |servers: &mut Servers| {
        servers.start(0, None);
        let names = servers.retry_kubectl(0, &["get", "secrets", "-o", "jsonpath={.items[*].metadata.name}"]);
        servers.kill(0);
        assert!(!server_dir.join("restore.partial").exists() && !server_dir.join("restore").exists());
        names
    };

    // A kill while it unpacks. On a loaded machine the restore may commit first.
    let mut command = coracle();
    command.args(["snapshot", "restore", text(&file), "--data-dir"]).arg(servers.data(0));
    let mut restore = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
    while !server_dir.join("restore.partial/new/store/db").exists() && restore.try_wait().expect("poll").is_none() {
        std::thread::yield_now();
    }
    drop(restore);
    let expected = if server_dir.join("restore.partial").exists() { "later saved" } else { "saved" };
    assert_eq!(secrets(&mut servers), expected);

    // The state of a crash after the commit, between moving the old store out and the new one in.
    fs::create_dir(server_dir.join("restore")).expect("create directory");
    fs::rename(servers.data(1).join("server"), server_dir.join("restore/new")).expect("move directory");
    fs::rename(server_dir.join("store"), server_dir.join("restore/store")).expect("move directory");
    assert_eq!(secrets(&mut servers), "saved");
    assert!(server_dir.join("replaced-1/store/db/CURRENT").exists());
}

#[test]
fn running_node_follows_a_restore_of_pods_images_and_key_value_data() {
    const IMAGE: &str = "coracle.local/probe-keyvalue:v1";
    let mut cluster = Cluster::split();
    let data = cluster.data().to_owned();
    let run = |arguments: &[&str]| {
        succeeded(coracle().args(arguments).arg("--data-dir").arg(&data).output().expect("run command")).0
    };
    let start_pod = |cluster: &Cluster, name: &str| {
        cluster.kubectl(&["run", name, "--image", IMAGE, "--port", "8080"]);
        address(cluster, name)
    };
    fn address(cluster: &Cluster, name: &str) -> SocketAddr {
        cluster.wait_for("condition=Ready", &format!("pod/{name}"));
        SocketAddr::new(cluster.field(&format!("pod/{name}"), ".status.podIP").parse().expect("valid address"), 8080)
    }

    cluster.import("probe-keyvalue.wasm", IMAGE);
    let pushed = run(&["image", "push", text(&guest("counter-cli.wasm"))]);
    let kept = start_pod(&cluster, "kept");
    start_pod(&cluster, "deleted");
    let container = |cluster: &Cluster| cluster.field("pod/kept", ".status.containerStatuses[0].containerID");
    let before = container(&cluster);
    http::get_until_ok(kept, "/set/key/saved");
    let file = run(&["snapshot", "save"]);

    http::get_until_ok(kept, "/set/key/later");
    let later = start_pod(&cluster, "later");
    cluster.kubectl(&["delete", "pod", "deleted"]);
    cluster.kill();
    fs::rename(data.join("server"), data.join("lost")).expect("move directory");
    run(&["snapshot", "restore", &file, "--key-file", text(&data.join("lost/encryption/keys"))]);
    cluster.start();

    cluster.poll(|| http::get(later, "/keys").map_or(Ok(()), |_| Err("the newer Pod still runs".to_owned())));
    cluster.poll(|| {
        let response = http::get(address(&cluster, "deleted"), "/get/key").map_err(|error| error.to_string())?;
        if response.body == "saved" { Ok(()) } else { Err(response.body) }
    });
    http::get_until_ok(kept, "/set/key/restored");
    assert_eq!(http::get_until_ok(kept, "/get/key").0.body, "restored");
    assert_eq!(container(&cluster), before);

    cluster.apply(&counter_pod("pulled", &pushed));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/pulled");
}

#[test]
fn each_step_of_a_certificate_rotation_triggers_a_snapshot_on_every_server() {
    let mut servers = Servers::form(0);
    servers.arguments.push("--snapshot-interval=12h".to_owned());
    servers.grow_to(3);
    servers.wait_for_snapshot_of_keyring(0);

    for step in ["--ca", "--service-account-key", "--finish --force"] {
        let arguments = Vec::from_iter(["certificate", "rotate"].into_iter().chain(step.split(' ')));
        succeeded(servers.subcommand(0, &arguments));
        for server in 0..3 {
            servers.wait_for_snapshot_of_keyring(server);
        }
    }
}

#[test]
fn snapshot_of_a_missed_ca_rotation_is_saved_at_startup() {
    let mut servers = Servers::form(0);
    servers.arguments.push("--snapshot-interval=12h".to_owned());
    servers.grow_to(1);
    servers.wait_for_snapshot_of_keyring(0);
    servers.kill(0);

    let schedule = std::mem::take(&mut servers.arguments);
    servers.start(0, None);
    succeeded(servers.subcommand(0, &["certificate", "rotate", "--ca"]));
    servers.kill(0);

    servers.arguments = schedule;
    servers.start(0, None);
    let file = servers.wait_for_snapshot_of_keyring(0);
    servers.kill(0);

    succeeded(servers.restore(1, &file));
    assert_eq!(servers.keyring(1), servers.keyring(0));
}

/// `scripts/sample-store.sh` wrote the sample, which must never be regenerated.
#[test]
fn snapshot_of_format_1_is_restored() {
    let mut servers = Servers::form(0);
    let sample = root().join("tests/e2e/servers/formats/snapshot-1.snapshot");
    servers.restore_with_key(&sample, &sample.with_extension("keys"));
    assert_eq!(fs::read_dir(servers.data(0).join("server/registry/blobs/sha256")).expect("list blobs").count(), 3);

    assert!(servers.data(0).join("server/pki/keyring.json").exists());
    super::formats::replace_cas(&servers.data(0));
    servers.add(None);
    servers.assert_sample_secrets();
}
