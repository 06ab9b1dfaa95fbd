//! Device plugins.

use plugin_api::device_plugin::VERSION;
use tempfile::TempDir;
use test_support::Pty;

use super::{
    assert_echoes, linux_echo,
    plugin::{Plugin, RESOURCE},
    pod_resources, wait_for_health, wait_for_log, wasm_echo,
};
use crate::{cluster::Cluster, linux, manifest::Pod, volumes::Unmounter};

const REQUEST: &str = "resources: {limits: {example.com/serial: 1}}";

struct Site {
    cluster: Cluster,
    image: String,
    _mounts: Unmounter,
    dir: TempDir,
}

impl Site {
    fn new(start: fn(&[&str]) -> Cluster) -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let flag = format!("--kubelet-dir={}", dir.path().display());
        let (cluster, image) = linux::cluster_with(|flags| start(&[flags, &[&flag]].concat()));
        cluster.import("probe.wasm", "coracle.local/probe:v1");
        Self { cluster, image, _mounts: Unmounter(dir.path().to_owned()), dir }
    }

    fn start_plugin(&self, ids: &[&str]) -> Plugin {
        // The file of a killed agent's socket remains.
        let socket = self.dir.path().join("device-plugins/kubelet.sock");
        self.cluster.poll(|| std::os::unix::net::UnixStream::connect(&socket).map_err(|error| error.to_string()));
        Plugin::start(self.dir.path(), ids)
    }

    fn wait_for_counts(&self, capacity: usize, allocatable: usize) {
        let name = RESOURCE.replace('.', r"\.");
        let template = format!("jsonpath={{.items[0].status.capacity.{name}}} {{.items[0].status.allocatable.{name}}}");
        self.cluster.poll(|| {
            let counts = self.cluster.kubectl(&["get", "nodes", "-o", &template]);
            if counts == format!("{capacity} {allocatable}") { Ok(()) } else { Err(counts) }
        });
    }

    fn device_of(&self, pod: &str) -> String {
        pod_resources(self.dir.path(), pod).devices.remove(0).device_ids.remove(0)
    }
}

fn id(pty: &Pty) -> String {
    pty.path().display().to_string()
}

#[test]
fn linux_and_wasm_pods_keep_their_devices_when_the_plugin_the_agent_and_the_runtime_restart() {
    test_support::require_root!();
    let mut site = Site::new(Cluster::split_with);
    let [for_linux, for_wasm, spare] = [(); 3].map(|()| Pty::open());
    let ids = [&for_linux, &for_wasm, &spare].map(id);
    let ids = ids.each_ref().map(String::as_str);
    let plugin = site.start_plugin(&ids);
    site.wait_for_counts(3, 3);

    site.cluster.apply(&linux_echo("linux", &site.image).container(REQUEST));
    assert_echoes(&site.cluster, "linux", &for_linux);
    site.cluster.kubectl(&["exec", "linux", "--", "sh", "-c", "printf $SERIAL >/cache/id"]);
    assert_eq!(std::fs::read_to_string(site.dir.path().join("cache/id")).expect("read file"), ids[0]);
    site.cluster.apply(&wasm_echo("wasm", "Always").container(REQUEST));
    assert_echoes(&site.cluster, "wasm", &for_wasm);
    wait_for_health(&site.cluster, "wasm", "Healthy");

    drop(plugin);
    site.wait_for_counts(3, 0);
    wait_for_health(&site.cluster, "wasm", "Unknown");

    // The guest restarts with its device although no plugin is running, and the agent knows it only from the checkpoint.
    site.cluster.kill_agent();
    site.cluster.start_agent();
    site.wait_for_counts(0, 0);
    site.cluster.kill_runtime();
    site.cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/wasm");
    assert_echoes(&site.cluster, "wasm", &for_wasm);
    assert_echoes(&site.cluster, "linux", &for_linux);
    assert_eq!([site.device_of("linux"), site.device_of("wasm")], ids[..2]);

    let plugin = site.start_plugin(&ids);
    site.cluster.apply(&wasm_echo("third", "Always").container(REQUEST));
    assert_echoes(&site.cluster, "third", &spare);

    site.cluster.apply(&wasm_echo("fourth", "Always").container(REQUEST));
    site.cluster
        .wait_for_events(&["fourth FailedScheduling: 0/1 nodes are available: 1 Insufficient example.com/serial"]);
    site.cluster.kubectl(&["delete", "pod/linux", "--timeout=60s"]);
    assert_echoes(&site.cluster, "fourth", &for_linux);
    assert_eq!(plugin.allocations(), [[ids[2]], [ids[0]]]);
}

#[test]
fn guest_gets_an_error_for_an_unplugged_device_and_for_one_that_it_was_not_given() {
    test_support::require_root!();
    let site = Site::new(Cluster::up_with);
    let pty = Pty::open();
    let id = id(&pty);
    let plugin = site.start_plugin(&[&id]);
    site.cluster.apply(&wasm_echo("owner", "Never").container(REQUEST));
    assert_echoes(&site.cluster, "owner", &pty);

    site.cluster.apply(&wasm_echo("other", "Never"));
    site.cluster.apply(&Pod::probe("by-host-path", &["echo-device", &id]));
    for pod in ["other", "by-host-path"] {
        site.cluster.wait_for("jsonpath={.status.phase}=Failed", &format!("pod/{pod}"));
        assert!(site.cluster.kubectl(&["logs", pod]).starts_with("error: "), "{pod}");
    }

    plugin.set_unhealthy(&id);
    site.wait_for_counts(1, 0);
    wait_for_health(&site.cluster, "owner", "Unhealthy");
    drop(pty);
    wait_for_log(&site.cluster, "owner", "error: ");

    for (version, endpoint, resource, error) in [
        ("v0", "serial.sock", RESOURCE, "requested API version \"v0\" is not supported"),
        (VERSION, "../serial.sock", RESOURCE, "is not a path within the device plugin directory"),
        (VERSION, "serial.sock", "cpu", "the ResourceName \"cpu\" is invalid"),
    ] {
        let status = plugin.register(version, endpoint, resource).expect_err("registration is invalid");
        assert!(status.message().contains(error), "{status}");
    }
}

#[test]
fn pod_waits_for_its_plugin_after_a_reboot_and_gets_the_same_device() {
    test_support::require_root!();
    let mut site = Site::new(Cluster::up_with);
    let [own, other] = [(); 2].map(|()| Pty::open());
    let plugin = site.start_plugin(&[&id(&own), &id(&other)]);
    site.cluster.apply(&wasm_echo("wasm", "Always").container(REQUEST));
    assert_echoes(&site.cluster, "wasm", &own);
    site.cluster.wait_for("condition=Ready", "pod/wasm");
    drop(plugin);
    site.wait_for_counts(2, 0);

    site.cluster.stop();
    assert!(
        !site.dir.path().join("device-plugins/kubelet.sock").exists(),
        "earlier releases take it for another kubelet's"
    );
    site.cluster.start();
    site.cluster
        .wait_for_events(&["wasm FailedAllocateDevices: the device plugin for example.com/serial is not registered"]);

    let plugin = site.start_plugin(&[&id(&other), &id(&own)]);
    site.cluster.wait_for("condition=Ready", "pod/wasm");
    assert_echoes(&site.cluster, "wasm", &own);
    assert_eq!(plugin.allocations(), [[id(&own)]]);
}
