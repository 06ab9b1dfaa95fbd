//! A user without a kubeconfig beside a cluster that already runs on the host.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    process::{Command, Stdio},
};

use tempfile::TempDir;
use test_support::require_root;

use super::expect_exit;
use crate::{
    cluster::{Cluster, coracle, coracle_after_script, guest, root},
    ports::{free_node_port, free_port},
    process::startup_error,
};

const UID: u32 = 54321;

/// Returns the README's command that grants access.
fn access_command() -> String {
    let readme = fs::read_to_string(root().join("README.md")).expect("read README");
    let line =
        readme.lines().find(|line| line.starts_with("sudo coracle kubeconfig")).expect("the README has the step");
    line.split(" #").next().unwrap_or(line).trim().to_owned()
}

struct Host {
    cluster: Cluster,
    home: TempDir,
}

impl Host {
    fn new() -> Self {
        Self { cluster: Cluster::up(), home: tempfile::tempdir().expect("create directory") }
    }

    /// Returns a subcommand of a user whose own cluster would have the ports of the host's.
    fn user(&self, line: &str) -> Command {
        let mut command = coracle();
        command.args(line.split(' ')).current_dir(self.home.path()).stdin(Stdio::null());
        command.env_remove("KUBECONFIG").env_remove("XDG_DATA_HOME").env("HOME", self.home.path());
        command.env("CORACLE_LISTEN", self.cluster.url().trim_start_matches("https://"));
        command.env("CORACLE_KUBELET_LISTEN", self.cluster.kubelet_url().trim_start_matches("https://"));
        command
    }

    /// Returns all output of a subcommand that fails.
    fn error(&self, line: &str) -> String {
        let (stdout, stderr) = expect_exit(1, &mut self.user(line));
        stdout + &stderr
    }

    /// Writes a kubeconfig whose current context is a stopped cluster. Its user has the name of Coracle's.
    fn write_stale_kubeconfig(&self) {
        let text = format!(
            "{{current-context: stale, contexts: [{{name: stale, context: {{cluster: stale, user: kubernetes-admin}}}}], \
             clusters: [{{name: stale, cluster: {{server: 'https://127.0.0.1:{}', insecure-skip-tls-verify: true}}}}], \
             users: [{{name: kubernetes-admin, user: {{token: precious}}}}]}}",
            free_port()
        );
        fs::create_dir_all(self.home.path().join(".kube")).expect("create directory");
        fs::write(self.home.path().join(".kube/config"), text).expect("write kubeconfig");
    }
}

#[test]
fn errors_name_the_access_step_and_flags_select_the_cluster() {
    let host = Host::new();
    let step = access_command();
    fs::copy(guest("hello-http.wasm"), host.home.path().join("app.wasm")).expect("copy guest");

    for line in ["run app.wasm", "list", "status a", "logs a", "sql a select", "kv list", "up", "doctor"] {
        let output = host.error(line);
        assert!(output.contains(&step) && !output.contains("stop the process"), "{line}: {output}");
    }
    assert!(!host.home.path().join(".local").exists());

    // The default CIDRs include those of every test.
    let error = startup_error(host.user("up --data-dir second --listen 127.0.0.1:0 --kubelet-listen 127.0.0.1:0"));
    assert!(error.contains("--cluster-cidr") && !host.home.path().join("second/server").exists(), "{error}");

    host.write_stale_kubeconfig();
    for line in ["run app.wasm", "list", "kv list"] {
        let output = host.error(line);
        assert!(["\"stale\"", "--context", "--local", &step].iter().all(|part| output.contains(part)), "{output}");
    }
    assert!(host.error("list --local").contains(&step));
    assert!(host.error("list --context typo").contains("choose one of stale"));

    expect_exit(0, host.user("kubeconfig --merge --data-dir").arg(host.cluster.data()));
    let path = host.home.path().join(".kube/config");
    let merged = fs::read_to_string(&path).expect("read kubeconfig");
    fs::write(&path, merged.replace("current-context: coracle", "current-context: stale")).expect("write kubeconfig");

    assert!(!host.error("list").contains(&step));
    expect_exit(0, &mut host.user(&format!("run app.wasm --local --detach --node-port {}", free_node_port())));
    expect_exit(0, &mut host.user("doctor --local"));
    assert!(expect_exit(0, &mut host.user("list --context coracle")).0.contains("app"));
    assert!(expect_exit(0, &mut host.user("image list --cluster --local")).0.contains("default/app"));
    assert!(expect_exit(0, &mut host.user("kubeconfig --context coracle")).0.contains("current-context: coracle"));
}

#[test]
fn kubeconfig_for_a_user_is_written_with_their_privileges() {
    require_root!();
    let host = Host::new();
    let home = host.home.path();
    let private = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir();
    let private = private.expect("create directory");
    let passwd = private.path().join("passwd");
    fs::write(&passwd, format!("alice:x:{UID}:{UID}::{}:/bin/sh\n", home.display())).expect("write passwd");
    chown(home, Some(UID), Some(UID)).expect("chown");
    let as_root = |user: &str| {
        let mut command = coracle_after_script(&format!("mount --bind {} /etc/passwd", passwd.display()));
        command.args(["kubeconfig", "--for-user", user]).env("HOME", private.path()).env_remove("XDG_DATA_HOME");
        command.env("KUBECONFIG", host.cluster.data().join("admin.kubeconfig"));
        command
    };
    let grant = |code| expect_exit(code, as_root("alice").arg("--data-dir").arg(host.cluster.data())).1;

    assert!(expect_exit(1, &mut as_root("bob")).1.contains("no user \"bob\""));
    // Root's own kubeconfig is not handed out.
    assert!(expect_exit(1, &mut as_root("alice")).1.contains("--data-dir"));

    symlink(private.path(), home.join(".kube")).expect("create symlink");
    assert!(grant(1).contains("Permission denied"));
    assert_eq!(fs::read_dir(private.path()).expect("list directory").count(), 1);
    fs::remove_file(home.join(".kube")).expect("remove symlink");

    grant(0);
    for (path, mode) in [(".kube", 0o700), (".kube/config", 0o600)] {
        let metadata = fs::metadata(home.join(path)).expect("stat");
        assert_eq!((metadata.uid(), metadata.gid(), metadata.mode() & 0o777), (UID, UID, mode), "{path}");
    }

    host.write_stale_kubeconfig();
    let read = || fs::read_to_string(home.join(".kube/config")).expect("read kubeconfig");
    grant(0);
    let first = read();
    grant(0);
    assert!(first.contains("precious") && read() == first, "{first}");
    expect_exit(0, &mut host.user("list"));
}

#[test]
fn list_says_how_to_start_the_local_cluster() {
    let mut host = Host::new();
    host.cluster.stop();
    assert!(host.error("list").contains("start one with `coracle run`"));

    // The state that `coracle down` leaves.
    let dir = host.home.path().join(".local/share/coracle");
    fs::create_dir_all(&dir).expect("create directory");
    fs::copy(host.cluster.data().join("admin.kubeconfig"), dir.join("admin.kubeconfig")).expect("copy kubeconfig");
    assert!(host.error("list").contains("stopped; start it with `coracle run`"));
}
