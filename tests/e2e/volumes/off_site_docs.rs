//! Follows `docs/operate/off-site-backup.md` with a real S3 server. `systemctl` is simulated.

use std::{fs, process::Command};

use tempfile::TempDir;
use test_support::s3_server;

use super::{PVC, local::create_default_pvc};
use crate::{
    cluster::{Cluster, coracle, guest, isolate_from_host, root},
    doctor::Report,
    http,
    manifest::Pod,
    process::succeeded,
};

struct Site {
    cluster: Cluster,
    /// Stands for `/etc/coracle` and `/mnt`.
    dir: TempDir,
}

impl Site {
    /// Returns the page's code blocks in `language`, with the paths of this test.
    fn blocks(&self, language: &str) -> Vec<String> {
        let dir = self.dir.path().display().to_string();
        let page = fs::read_to_string(root().join("docs/operate/off-site-backup.md")).expect("read documentation");
        let page = page.replace(" /mnt", &format!(" {dir}")).replace("/etc/coracle", &dir);
        let page = page.replace("/var/lib/coracle/data", &self.cluster.data().display().to_string());
        page.split("```").filter_map(|block| Some(block.strip_prefix(language)?.trim_start().to_owned())).collect()
    }

    fn run_block(&mut self, block: &str) {
        for line in block.lines() {
            match line.strip_prefix("# ").expect("a prompt") {
                "systemctl restart coracle@up" => {
                    self.cluster.stop();
                    self.cluster.start();
                }
                "systemctl enable --now coracle@up" => self.cluster.start(),
                command => {
                    self.shell(command);
                }
            }
        }
    }

    fn shell(&self, command: &str) -> String {
        assert!(!command.contains("systemctl"), "{command}");
        let mut shell = isolate_from_host(Command::new("sh"));
        shell.args(["-ec", &format!("coracle() {{ \"$BINARY\" \"$@\"; }}\n{command}")]);
        shell.env("BINARY", env!("CARGO_BIN_EXE_coracle")).env("CORACLE_CONFIG", self.dir.path().join("config.yaml"));
        succeeded(shell.env_remove("KUBECONFIG").output().expect("run shell")).0
    }

    /// Pushes a guest to the cluster's registry, and returns its image.
    fn push(&self, name: &str) -> String {
        self.shell(&format!("coracle image push '{}' {name}:v1", guest(&format!("{name}.wasm")).display()))
    }

    /// Runs `probe` with the volume, and returns its log.
    fn run_probe(&self, image: &str, arguments: &[&str]) -> String {
        let name = arguments[0];
        self.cluster.apply(&Pod::probe(name, arguments).data(PVC).image(image));
        self.cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
        self.cluster.kubectl(&["logs", name])
    }

    /// The Pod's status is that of the lost host at first, so this waits for a response.
    fn call_guest(&self, path: &str) -> String {
        self.cluster.poll(|| {
            let address = format!("{}:8080", self.cluster.field("pod/guest", ".status.podIP"));
            let response = http::get(address.parse().map_err(|_| "no IP")?, path).map_err(|error| error.to_string())?;
            assert_eq!(response.code, 200, "{}", response.body);
            Ok(response.body)
        })
    }

    /// Exports the replicated SQLite database to `file`, and returns its bytes.
    fn export_database(&self, file: &str) -> Vec<u8> {
        let path = self.dir.path().join(file);
        self.shell(&format!("coracle sql export notes '{}'", path.display()));
        fs::read(path).expect("read the export")
    }

    fn objects(&self) -> String {
        let fields = "jsonpath={range .items[*]}{.metadata.uid} {.data} {.spec}{end}";
        self.cluster.kubectl(&["get", "secrets,pvc,pv,pods", "-o", fields])
    }
}

#[test]
fn site_is_rebuilt_from_s3_and_its_key() {
    let server = s3_server!();
    let mut site = Site { cluster: Cluster::up(), dir: TempDir::new().expect("create directory") };
    let [upload, rebuild] = <[String; 2]>::try_from(site.blocks("console")).expect("two blocks of commands");
    let config = site.dir.path().join("config.yaml");
    fs::write(&config, format!("data-dir: {}\n{}", site.cluster.data().display(), site.blocks("yaml")[0])).unwrap();
    fs::write(site.dir.path().join("s3.env"), server.env_file()).unwrap();
    site.cluster.add_arguments(&["--config", config.to_str().expect("valid string")]);

    site.cluster.kubectl(&["create", "secret", "generic", "saved", "--from-literal", "key=value"]);
    site.cluster.kubectl(&["run", "guest", "--port", "8080", "--image", &site.push("probe-keyvalue")]);
    site.call_guest("/set/colour/green");
    create_default_pvc(&site.cluster);
    let image = site.push("probe");
    site.run_probe(&image, &["write", "/data/x", "kept"]);
    site.shell("coracle sql notes 'CREATE TABLE notes AS SELECT randomblob(2000000) AS body'");
    let objects = site.objects();
    let database = site.export_database("before.db");

    Report::of(coracle(), site.cluster.data()).assert("backup", "warn", "no backup has left the servers");
    site.run_block(&upload);
    site.cluster.kubectl(&["-n", "kube-system", "wait", "--for=create", "configmap/coracle-backup", "--timeout=60s"]);
    Report::of(coracle(), site.cluster.data()).assert("backup", "ok", "s3://bucket/site/scheduled-");

    site.cluster.stop();
    fs::remove_dir_all(site.cluster.data()).expect("erase the host");
    site.run_block(&rebuild);

    assert_eq!(site.objects(), objects);
    assert_eq!(site.call_guest("/get/colour"), "green");
    assert!(site.run_probe(&image, &["cat", "/data/x"]).contains("kept"));
    assert!(site.export_database("after.db") == database, "the database differs");
    let query = "INSERT INTO notes VALUES (1); SELECT sum(length(body)) AS bytes FROM notes";
    assert_eq!(site.shell(&format!("coracle sql notes '{query}'")), "bytes\n2000001");
}

#[test]
fn wrong_credentials_are_reported_and_corrected_without_a_restart() {
    let server = s3_server!();
    let dir = TempDir::new().expect("create directory");
    let env_file = dir.path().join("s3.env");
    fs::write(&env_file, server.env_file() + "AWS_SECRET_ACCESS_KEY=hunter2\n").unwrap();
    let env_flag = format!("--snapshot-s3-env-file={}", env_file.display());
    let cluster = Cluster::up_with(&["--snapshot-interval=1h", "--snapshot-s3-url=s3://bucket", &env_flag]);

    let events = cluster.poll(|| {
        let events = cluster.kubectl(&["-n", "kube-system", "get", "events"]);
        if events.contains("SnapshotUploadFailed") { Ok(events) } else { Err(events) }
    });
    assert!(events.contains("SignatureDoesNotMatch") && !events.contains("hunter2"), "{events}");

    fs::write(&env_file, server.env_file()).unwrap();
    cluster.kubectl(&["-n", "kube-system", "wait", "--for=create", "configmap/coracle-backup", "--timeout=60s"]);
    assert_eq!(server.names("").len(), 1);
}
