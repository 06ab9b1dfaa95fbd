//! Writers that try to fill the disk of `coracle up`. Each is stopped or gets an error, and nothing else is affected.

use std::{fs, net::SocketAddr, path::Path, process::Output};

use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    cluster::{Cluster, coracle},
    http, linux,
    manifest::Pod,
    process::assert_fails,
    registry::Registry,
    small_disk::fill,
};

const MIB: u64 = 1 << 20;
const EMPTY_DIR: &str = "emptyDir: {}";
const FILL_VOLUME: &str = "while :; do cat /dev/zero >>/data/file; sleep 0.1; done 2>/dev/null";

/// A node on a small disk, with a Wasm and a Linux Pod that only serve. The Linux Pod holds 8 MiB in an emptyDir.
struct Site {
    cluster: Cluster,
    registry: Registry,
    bystanders: Vec<SocketAddr>,
}

impl Site {
    fn start() -> Self {
        let registry = Registry::start();
        let arguments = [
            "--insecure-registry",
            registry.host(),
            "--eviction-hard=nodefs.available<5%,nodefs.inodesFree<5%,imagefs.available<5%",
            "--eviction-pressure-transition-period=0",
        ];
        let cluster = Cluster::up_on_small_disk("size=192m,nr_inodes=20000", &arguments);
        cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");

        cluster.kubectl(&["run", "wasm", "--image=coracle.local/probe-http:v1", "--port=8080"]);
        let serve =
            "head -c 8388608 /dev/zero >/data/cache; echo ok >/data/index.html; exec httpd -fv -h /data -p 8080";
        cluster.apply(&Pod::shell("linux", &registry.image(), "Always", serve).data(EMPTY_DIR));

        let mut bystanders = Vec::new();
        for pod in ["pod/wasm", "pod/linux"] {
            cluster.wait_for("condition=Ready", pod);
            let address = SocketAddr::new(cluster.field(pod, ".status.podIP").parse().expect("valid IP"), 8080);
            http::get_until_ok(address, "/");
            bystanders.push(address);
        }
        Self { cluster, registry, bystanders }
    }

    /// Runs a script. `volume` is the source of `/data`.
    fn run(&self, name: &str, script: &str, volume: Option<&str>) {
        self.cluster.wait_for("condition=DiskPressure=false", "node/node");
        let pod = Pod::shell(name, &self.registry.image(), "Always", script);
        self.cluster.apply(&volume.into_iter().fold(pod, Pod::data));
    }

    /// Runs a Pod that fills the disk, and checks that it alone is evicted.
    fn assert_evicted(&self, name: &str, script: &str, volume: Option<&str>) {
        self.run(name, script, volume);
        self.cluster.wait_for("jsonpath={.status.reason}=Evicted", &format!("pod/{name}"));
        self.assert_unaffected(name);
    }

    /// Checks that the API is writable, and that the bystanders serve without ever having restarted.
    fn assert_unaffected(&self, writer: &str) {
        self.cluster.poll(|| {
            let output = self.cluster.try_kubectl(&["create", "configmap", &format!("after-{writer}")]);
            if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
        });

        for address in &self.bystanders {
            assert_eq!(http::get(*address, "/").expect("get response").code, 200, "after {writer}");
        }
        let template = "jsonpath={range .items[*]}{.status.phase} {.status.containerStatuses[0].restartCount} {end}";
        let states = self.cluster.kubectl(&["get", "pods", "wasm", "linux", "-o", template]);
        assert_eq!(states, "Running 0 Running 0 ", "after {writer}");
    }

    fn available(&self) -> u64 {
        let stat = rustix::fs::statvfs(self.cluster.data()).expect("measure disk");
        stat.f_bavail * stat.f_frsize
    }

    fn wait_for_space(&self, bytes: u64) {
        self.cluster.poll(|| match self.available() {
            available if available >= bytes => Ok(()),
            available => Err(format!("only {available} bytes are free")),
        });
    }

    /// Fills the disk from outside the cluster until `bytes` are left.
    fn leave(&self, bytes: u64) {
        let filler = vec![7; (self.available() - bytes) as usize];
        fs::write(self.cluster.data().join("filler"), filler).expect("write file");
    }

    fn coracle(&self, arguments: &[&str], path: &Path) -> Output {
        let mut command = coracle();
        command.args(arguments).arg(path).arg("--data-dir").arg(self.cluster.data()).output().expect("run coracle")
    }
}

#[test]
fn linux_pod_that_fills_the_disk_is_the_only_one_evicted() {
    test_support::require_root!();
    let site = Site::start();
    let available = site.available();

    let writers = [
        ("empty-dir", FILL_VOLUME, Some(EMPTY_DIR)),
        ("layer", "cat /dev/zero >/tmp/file; exec sleep 100000", None),
        ("crash-loop", "cat /dev/zero >/data/file", Some(EMPTY_DIR)),
        ("inodes", "i=0; while :; do i=$((i + 1)); true >/data/$i || sleep 1; done", Some(EMPTY_DIR)),
    ];
    for (name, script, volume) in writers {
        site.assert_evicted(name, script, volume);
        site.wait_for_space(available - 16 * MIB);
    }

    // The volume keeps its data, so the pressure lasts until the user deletes the PVC.
    site.cluster.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, \
         spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}",
    );
    site.assert_evicted("pvc", FILL_VOLUME, Some("persistentVolumeClaim: {claimName: data}"));
    site.cluster.wait_for("condition=DiskPressure", "node/node");
    site.cluster.kubectl(&["delete", "pod/pvc", "pvc/data", "--timeout=60s"]);
    site.wait_for_space(available - 16 * MIB);
    site.assert_unaffected("pvc-deletion");
}

#[test]
fn process_outside_the_cluster_fills_the_disk_without_evictions() {
    test_support::require_root!();
    let site = Site::start();
    let filler = site.cluster.data().join("filler");

    fill(&filler);
    site.cluster.wait_for("condition=DiskPressure", "node/node");
    site.assert_unaffected("filling");

    fs::remove_file(&filler).expect("remove file");
    site.run("next", "exec sleep 100000", None);
    site.cluster.wait_for("condition=Ready", "pod/next");
    site.assert_unaffected("freeing");
}

#[test]
fn endless_logs_leave_space_for_the_store() {
    test_support::require_root!();
    let site = Site::start();
    site.cluster.import("probe.wasm", "coracle.local/probe:v1");
    // Less than the 50 MiB that one container's logs may take.
    site.leave(35 * MIB);

    let linux = Pod::shell("linux-log", &site.registry.image(), "Never", "yes $(seq -s . 200) | head -c 100000000");
    let wasm = Pod::probe("wasm-log", &["long", "100000000"]);
    for (name, manifest) in [("linux-log", linux), ("wasm-log", wasm)] {
        let pod = format!("pod/{name}");
        site.cluster.apply(&manifest);
        site.cluster.wait_for("jsonpath={.status.containerStatuses[0].state.terminated.reason}", &pod);
        assert!(site.available() > 8 * MIB, "{name} left {} bytes", site.available());
        site.assert_unaffected(name);

        site.cluster.kubectl(&["delete", &pod, "--timeout=60s"]);
        site.cluster.wait_for("condition=DiskPressure=false", "node/node");
    }
}

#[test]
fn images_and_snapshots_are_rejected_before_the_eviction_threshold() {
    test_support::require_root!();
    let site = Site::start();
    let outside = tempfile::tempdir().expect("create directory");
    // A valid module with a custom section of 32 MiB.
    let mut module = b"\0asm\x01\0\0\0\0\x80\x80\x80\x10".to_vec();
    module.resize(module.len() + 32 * MIB as usize, 0);
    let large = outside.path().join("large.wasm");
    fs::write(&large, module).expect("write file");
    let image = site.registry.add_image("large", &large);
    // The threshold is 9.6 MiB, snapshots leave 13.4 MiB and images 17.3 MiB.
    site.leave(30 * MIB);

    assert_fails(site.coracle(&["image", "push"], &large), "disk space is reserved");
    assert_fails(site.coracle(&["image", "import", "--local", "--name=large:v1"], &large), "no space left on device");
    site.cluster.apply(&Pod::shell("pull", &image, "Never", "true"));
    site.cluster.wait_for_events(&["no space left on device"]);
    site.cluster.kubectl(&["delete", "pod/pull", "--timeout=60s"]);
    site.wait_for_space(25 * MIB);
    site.assert_unaffected("images");

    fs::remove_file(site.cluster.data().join("filler")).expect("remove file");
    site.leave(14 * MIB);
    // Incompressible data makes each snapshot large.
    let mut data = vec![0; 300_000];
    StdRng::seed_from_u64(1).fill_bytes(&mut data);
    let padding = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "padding"}, "data": {"v": hex::encode(data)}});
    site.cluster.kubectl_with(&["create", "-f", "-"], &padding.to_string());
    let snapshots = site.cluster.data().join("snapshots");
    let mut saves =
        (0..1_000).map(|number| site.coracle(&["snapshot", "save"], &snapshots.join(format!("{number}.snapshot"))));
    let rejected = saves.find(|output| !output.status.success()).expect("a snapshot is rejected");
    assert_fails(rejected, "no space left on device");
    site.assert_unaffected("snapshots");
    assert_eq!(
        site.cluster.kubectl(&["get", "events", "--field-selector=reason=EvictionThresholdMet", "-o", "name"]),
        ""
    );
}

#[test]
fn volumes_of_a_terminated_pod_are_removed_and_its_logs_remain() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster
        .apply(&Pod::shell("job", &image, "Never", "echo done | tee /data/file /dev/termination-log").data(EMPTY_DIR));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/job");

    let dir = cluster.data().join("agent/kubelet/pods").join(cluster.field("pod/job", ".metadata.uid"));
    cluster.poll(|| if dir.join("volumes").exists() { Err("the volumes remain".to_owned()) } else { Ok(()) });
    assert!(dir.is_dir());
    assert_eq!(cluster.kubectl(&["logs", "job"]), "done\n");
    assert_eq!(cluster.field("pod/job", ".status.containerStatuses[0].state.terminated.message"), "done\n");
}
