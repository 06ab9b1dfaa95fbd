//! The data directory of each release opens whole. `network::upgrade` has that of commit 327d379.
//!
//! `scripts/sample-cluster.sh` recorded each `COMMIT.tar.zst` with that release's binary, so a sample must never be regenerated.
//! The script says which caches it leaves out. The samples' CAs are valid until 2046, and the server renews all other certificates.

use std::{
    fs::{self, File},
    path::PathBuf,
};

use self::Feature::{Channels, CronOnEveryNode, OwnStores, ReplicatedSqlite, SpinApps};
use crate::{
    cluster::{guest, root},
    network::lab::Lab,
    process::stdout_or_stderr,
};

/// The path of the data directory during the recording. PersistentVolumes and the runtime's records contain it.
const DATA_DIR: &str = "/var/opt";
const CRON_ANNOTATION: &str = r".metadata.annotations.coracle\.dev/cron-on-every-replica";

#[derive(Clone, Copy, PartialEq)]
enum Feature {
    ReplicatedSqlite,
    SpinApps,
    /// An app's key-value store `default` is its own, and not the namespace's.
    OwnStores,
    /// A DaemonSet runs each cron tick on every node.
    CronOnEveryNode,
    Channels,
}

const SAMPLES: [(&str, &[Feature]); 4] = [
    ("ca480b45", &[ReplicatedSqlite, SpinApps, OwnStores, CronOnEveryNode, Channels]),
    ("df5f8ca9", &[ReplicatedSqlite, SpinApps, OwnStores]),
    ("764c8a91", &[ReplicatedSqlite, SpinApps]),
    ("77a2f7b0", &[]),
];

#[test]
#[expect(clippy::print_stdout, reason = "names the sample that fails")]
fn data_directory_of_every_release_opens_whole() {
    for (commit, features) in SAMPLES {
        println!("opening the sample of {commit}");
        let Some(lab) = Lab::new(1) else { return };
        let mut sample = Sample::start(lab, commit, features);

        sample.check_workloads();
        sample.check_app();
        if sample.has(SpinApps) {
            sample.check_spin_app();
        }
        sample.check_objects_are_unchanged();

        sample.check_new_daemon_pod();
        sample.check_redeployment();
        if sample.has(Channels) {
            sample.check_channel();
        }
        sample.check_snapshot();
    }
}

/// The binary under test, running on a sample.
struct Sample {
    lab: Lab,
    features: &'static [Feature],
}

impl Sample {
    fn start(mut lab: Lab, commit: &str, features: &'static [Feature]) -> Self {
        let file = File::open(path(&format!("{commit}.tar.zst"))).expect("open sample");
        let mut archive = tar::Archive::new(zstd::Decoder::new(file).expect("create decoder"));
        archive.set_preserve_permissions(true);
        archive.set_preserve_ownerships(true);
        archive.unpack(lab.data(0)).expect("unpack sample");

        lab.setup_script = Some(format!("hostname n1; mount --bind {} {DATA_DIR}", lab.data(0).display()));
        lab.mounted_data_dir = Some(DATA_DIR.into());
        if features.contains(&Channels) {
            lab.node_flags = vec![
                format!("--hub=https://{}:6443", lab.node(0).ipv4),
                format!("--hub-token-file={DATA_DIR}/hub-token"),
                "--site-name=self".to_owned(),
            ];
        }
        lab.start_node(0);
        Self { lab, features }
    }

    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The Pods' recorded status is Ready, so only their responses show that they run.
    fn check_workloads(&self) {
        let lab = &self.lab;
        self.wait_for_response("local", || format!("-H 'Host: local.test' {}/get/local", lab.node(0).ipv4));
        self.wait_for_response("local", || format!("{}:8080/get/local", self.daemon_pod_field(".status.podIP")));

        let read = ["exec", "deployment/local", "--", "cat", "/config/file", "/secret/file", "/data/file"];
        assert_eq!(lab.poll(|| stdout_or_stderr(&lab.try_kubectl(&read))), "config\nsecret\nvolume\n");
        assert_eq!(lab.field("widget/sample", ".colour"), "red");
    }

    fn check_app(&self) {
        self.check_key("app");
        if self.has(ReplicatedSqlite) {
            let rows = self.lab.coracle(0, &["sql", "app", "SELECT text FROM notes", "--output=json"]);
            assert!(rows.contains("\"row\""), "{rows}");
        }
    }

    fn check_spin_app(&self) {
        // The annotation shows that the controller has applied the Deployment.
        let patch = r#"{"spec": {"deploymentAnnotations": {"applied": "true"}}}"#;
        self.lab.kubectl(&["patch", "spinapp/spin", "--type=merge", "--patch", patch]);
        self.lab.wait_for("jsonpath={.metadata.annotations.applied}=true", "deployment/spin");
        self.lab.kubectl(&["rollout", "status", "deployment/spin", "--timeout=60s"]);
        self.check_key("spin");
    }

    /// Compares the names, UIDs and cluster IPs with the recorded ones, so that a replaced Pod or a new revision fails.
    fn check_objects_are_unchanged(&self) {
        let recorded = fs::read_to_string(self.lab.data(0).join("objects")).expect("read list");
        let (command, objects) = recorded.split_once('\n').expect("a command and its output");
        assert_eq!(self.lab.kubectl(&command.split(' ').collect::<Vec<_>>()), objects);
    }

    /// The DaemonSet keeps its cron behaviour, in the existing Pod and in a new one, without a new revision.
    fn check_new_daemon_pod(&self) {
        let [recorded, new] = if self.has(CronOnEveryNode) { ["true", ""] } else { ["false", "false"] };
        let revision = self.daemon_pod_field(".metadata.labels.controller-revision-hash");
        assert_eq!(self.daemon_pod_field(CRON_ANNOTATION), recorded);

        self.lab.kubectl(&["delete", "pods", "--selector=app=daemon"]);
        self.wait_for_response("local", || format!("{}:8080/get/local", self.daemon_pod_field(".status.podIP")));
        assert_eq!(self.daemon_pod_field(CRON_ANNOTATION), new);
        assert_eq!(self.daemon_pod_field(".metadata.labels.controller-revision-hash"), revision);
    }

    fn check_redeployment(&self) {
        let project = self.lab.dir().join("app");
        fs::create_dir(&project).expect("create directory");
        fs::copy(path("manifests/spin.toml"), project.join("spin.toml")).expect("copy manifest");
        fs::copy(guest("probe-keyvalue.wasm"), project.join("probe-keyvalue.wasm")).expect("copy guest");
        let store = r".spec.template.metadata.annotations.coracle\.dev/key-value";
        let before = self.lab.field("deployment/app", store);

        self.lab.coracle(0, &["run", project.to_str().expect("valid string"), "--name=app", "--detach"]);
        assert_eq!(self.lab.field("deployment/app", store), before);
        self.check_app();
    }

    /// The cluster is its own site. It takes a new version, and returns to the recorded one.
    fn check_channel(&self) {
        let manifest = self.lab.dir().join("channel.yaml");
        let recorded = fs::read_to_string(path("manifests/channel.yaml")).expect("read manifest");
        fs::write(&manifest, recorded.replace("first", "second")).expect("write manifest");

        self.lab.coracle(0, &["channel", "publish", manifest.to_str().expect("valid string"), "base:stable"]);
        self.lab.wait_for("jsonpath={.data.version}=second", "configmap/from-channel");
        self.lab.coracle(0, &["channel", "rollback", "base:stable"]);
        self.lab.wait_for("jsonpath={.data.version}=first", "configmap/from-channel");
    }

    fn check_snapshot(&mut self) {
        self.lab.power_off(0);
        self.lab.coracle(0, &["snapshot", "restore", &format!("{DATA_DIR}/sample.snapshot")]);
        self.lab.node_flags.clear();
        self.lab.start_node(0);

        assert_eq!(self.lab.field("secret/sample", ".data.file"), "c2VjcmV0Cg==");
        assert_eq!(self.lab.kubectl(&["get", "deployments", "--output=name"]), "");
    }

    /// Checks that an app reads the key that it wrote, and that the key is in the expected store.
    fn check_key(&self, app: &str) {
        let service = format!("service/{app}");
        let port = self.lab.field(&service, ".spec.ports[0].port");
        self.wait_for_response(app, || format!("{}:{port}/get/{app}", self.lab.cluster_ip(app)));

        let store = if self.has(OwnStores) { format!("{app}/default") } else { "default".to_owned() };
        assert_eq!(self.lab.coracle(0, &["kv", "get", app, "--store", &store]), app);
    }

    fn daemon_pod_field(&self, path: &str) -> String {
        self.lab.kubectl(&["get", "pods", "--selector=app=daemon", &format!("--output=jsonpath={{.items[*]{path}}}")])
    }

    /// `arguments` returns curl's arguments for each attempt.
    fn wait_for_response(&self, expected: &str, arguments: impl Fn() -> String) {
        self.lab.poll(|| {
            let curl = format!("curl -sS --noproxy '*' --connect-timeout 0.5 --max-time 10 {}", arguments());
            let response = self.lab.node(0).try_sh(&curl)?;
            if response.trim() == expected { Ok(()) } else { Err(format!("{curl}: {response}")) }
        });
    }
}

fn path(name: &str) -> PathBuf {
    root().join("tests/e2e/samples").join(name)
}
