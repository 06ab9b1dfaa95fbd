//! `coracle uninstall --data-dir`. `make test-install` covers the removal of a system-wide installation.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Output,
};

use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use super::{
    host_network::host_state,
    lab::{Kind, Lab, PodSpec, Protocol},
};

/// Creates a lab whose processes share a private mount namespace.
fn lab(nodes: usize) -> Option<Lab> {
    let lab = Lab::new(nodes)?;
    unshare(CloneFlags::CLONE_NEWNS).expect("enter a new mount namespace");
    lab.node(0).sh("mount --make-rprivate /");
    Some(lab)
}

fn try_uninstall(lab: &Lab, node: usize, dir: &Path, flags: &[&str]) -> Output {
    lab.coracle_command(node).args(["uninstall", "--data-dir"]).arg(dir).args(flags).output().expect("run coracle")
}

fn uninstall(lab: &Lab, node: usize, dir: &Path, flags: &[&str]) -> String {
    let output = try_uninstall(lab, node, dir, flags);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The processes, cgroups and mounts of a node.
struct Resources {
    dir: PathBuf,
    cgroup: String,
}

impl Resources {
    fn of(lab: &Lab, node: usize) -> Self {
        let dir = lab.data(node).join("agent");
        let runtime = fs::metadata(dir.join("runtime")).expect("the runtime has started");
        Self { dir, cgroup: format!("coracle/{}-{}", runtime.dev(), runtime.ino()) }
    }

    /// A cgroup cannot be removed while it has processes, so only the runtime is looked for by its command line.
    fn list(&self, lab: &Lab) -> String {
        let dir = self.dir.display();
        let cgroup = &self.cgroup;
        lab.node(0).sh(&format!(
            "grep -las '{dir}/runtime/cri[.]sock' /proc/[0-9]*/cmdline || true
            ls -d /sys/fs/cgroup/{cgroup} /sys/fs/cgroup/*/{cgroup} 2>/dev/null || true
            grep -oE ' {dir}/(runtime/sandboxes|kubelet)/[^ ]*' /proc/self/mountinfo || true"
        ))
    }
}

/// Starts a Linux Pod with every kind of mount. It writes `stopped` to its persistent volume on SIGTERM.
fn start_database(lab: &Lab, node: usize, host_dir: &Path) {
    let mut pod = lab.pod_manifest(&PodSpec::new("database", Kind::Linux, node));
    let script =
        "trap 'echo stopped > /data/state; exit' TERM; ln -s $0 /scratch/link; touch /data/state; sleep 1d & wait";
    pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": pod["spec"]["nodeName"].take()});
    pod["spec"]["volumes"] = json!([
        {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "host", "hostPath": {"path": host_dir}},
        {"name": "scratch", "emptyDir": {}},
    ]);
    let container = &mut pod["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", script, host_dir]);
    container["ports"] = json!([{"containerPort": 80, "hostPort": 8000}]);
    container["volumeMounts"] = json!([
        {"name": "data", "mountPath": "/data"},
        {"name": "host", "mountPath": "/host", "subPath": "photos"},
        {"name": "scratch", "mountPath": "/scratch"},
    ]);
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });

    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": [claim, pod]}).to_string());
    lab.wait_for("condition=Ready", "pod/database");
    lab.poll(|| lab.node(node).try_sh(&format!("ls {}/agent/volumes/*/pvc-*/state", lab.data(node).display())));
}

fn create_host_dir(lab: &Lab) -> PathBuf {
    let dir = lab.dir().join("home");
    fs::create_dir_all(dir.join("photos")).expect("create directory");
    fs::write(dir.join("photos/cat"), "").expect("write file");
    dir
}

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn uninstall_restores_the_host_and_keeps_user_data() {
    let Some(mut lab) = lab(2) else { return };
    lab.node(1).sh("iptables-nft -P FORWARD DROP; nft add table inet admin");
    let pristine = [0, 1].map(|node| host_state(lab.node(node)));
    lab.start(&["--network-backend", "vxlan"]);
    let host_dir = create_host_dir(&lab);
    let agent_dir = lab.data(1).join("agent");
    start_database(&lab, 1, &host_dir);
    let pods = lab.start_pods(&[PodSpec::new("local", Kind::Wasm, 0), PodSpec::new("remote", Kind::Wasm, 1)]);
    let resources = [0, 1].map(|node| Resources::of(&lab, node));
    let in_agent_dir = |lab: &Lab, script: &str| lab.node(1).sh(&format!("cd {}; {script}", agent_dir.display()));
    in_agent_dir(&lab, &format!("mkdir runtime/disk; mount --bind {} runtime/disk; touch notes", host_dir.display()));

    // Neither a dry run, an unconfirmed run nor a run on another directory changes anything.
    let plan = uninstall(&lab, 1, &agent_dir, &["--dry-run"]);
    for expected in
        ["Stop process", &resources[1].cgroup, "Unmount", "firewall rules", "/identity\n", "(a persistent volume"]
    {
        assert!(plan.contains(expected), "no {expected:?} in:\n{plan}");
    }
    for (dir, flags, message) in
        [(&agent_dir, &[][..], "--yes"), (&host_dir, &["--yes"], "not a Coracle data directory")]
    {
        let output = try_uninstall(&lab, 1, dir, flags);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
    lab.reach(&pods[0], Protocol::Tcp, pods[1].address());

    // A copy of the directory has the same PID files, Pod records and CIDRs, but owns nothing on the host.
    for is_agent_running in [true, false] {
        if !is_agent_running {
            lab.stop_node(1);
        }
        let copy = lab.dir().join("copy");
        in_agent_dir(
            &lab,
            "mkdir ../../copy; cp -a --parents *.lock identity runtime/format runtime/*.pid runtime/sandboxes/journal ../../copy",
        );
        assert!(uninstall(&lab, 1, &copy, &["--yes"]).contains("Kept the links"));
        assert!(!copy.exists());
        lab.reach(&pods[0], Protocol::Tcp, pods[1].address());
    }
    assert_eq!(in_agent_dir(&lab, "cat volumes/*/pvc-*/state"), "");
    assert!(["cmdline", "cgroup", "sandboxes"].iter().all(|kind| resources[1].list(&lab).contains(kind)));

    uninstall(&lab, 1, &agent_dir, &["--yes"]);
    assert_eq!(resources[1].list(&lab), "");
    assert_eq!(host_state(lab.node(1)), pristine[1]);
    assert_eq!(
        in_agent_dir(&lab, "echo * runtime/*; cat volumes/*/pvc-*/state"),
        "notes runtime volumes runtime/disk\nstopped\n"
    );
    assert!(host_dir.join("photos/cat").exists());
    in_agent_dir(&lab, "umount runtime/disk");

    lab.coracle(0, &["sql", "shop", "CREATE TABLE orders AS SELECT 'first order'"]);
    let plan = uninstall(&lab, 0, &lab.data(0), &["--yes"]);
    assert_eq!(resources[0].list(&lab), "");
    assert_eq!(host_state(lab.node(0)), pristine[0]);

    // There is no snapshot yet, and a new installation still has the databases.
    lab.start_node(0);
    assert!(lab.coracle(0, &["sql", "shop", "SELECT * FROM orders"]).contains("first order"));
    assert!(plan.contains("/server (the cluster's objects"), "{plan}");

    let plan = uninstall(&lab, 0, &lab.data(0), &["--yes", "--delete-data"]);
    assert!(plan.contains("Delete the cluster's objects"), "{plan}");
    assert!(!lab.data(0).exists());
}

#[test]
fn uninstall_cleans_up_after_a_crash_in_the_userspace_datapath() {
    let Some(mut lab) = lab(1) else { return };
    let network = |lab: &Lab| lab.node(0).sh("ip -o link | cut -d: -f2; ip -4 route show table all; nft list tables");
    let pristine = network(&lab);
    lab.start(&["--datapath", "userspace"]);
    let host_dir = create_host_dir(&lab);
    start_database(&lab, 0, &host_dir);
    let resources = Resources::of(&lab, 0);

    lab.kill_node(0);
    lab.node(0).sh(&format!("kill -9 $(cat {}/runtime/runtime.pid)", resources.dir.display()));
    assert_ne!(network(&lab), pristine);
    uninstall(&lab, 0, &lab.data(0), &["--yes", "--stop-only"]);
    assert_eq!((resources.list(&lab), network(&lab)), (String::new(), pristine.clone()));

    // Nothing was deleted, so the Pod runs again.
    lab.start_node(0);
    lab.poll(|| {
        lab.try_kubectl_with(&["exec", "database", "--", "true"], "")
            .status
            .success()
            .then_some(())
            .ok_or("the Pod is not running".to_owned())
    });
    uninstall(&lab, 0, &lab.data(0), &["--yes", "--delete-volumes"]);
    assert_eq!((resources.list(&lab), network(&lab)), (String::new(), pristine));
    assert!(!lab.data(0).exists());
    assert!(host_dir.join("photos/cat").exists());
}
