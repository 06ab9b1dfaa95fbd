//! A Wasm guest that writes without end gets an error, and affects no other Pod.

use std::{fs, path::Path};

use serde_json::{Value, json};

use crate::{cluster::Cluster, http};

const MIB: u64 = 1 << 20;
const ENOSPC: &str = "No space left on device";
/// wasi-libc for WASI 0.2 reports every failed write as `EIO`, whatever its error code is.
const P2_WRITE_ERROR: &str = "I/O error";

/// Starts an idle Pod in which exec runs the guest `name` as `probe`. Each volume is mounted at its name.
fn apply_pod(cluster: &Cluster, name: &str, volumes: Value, annotations: Value, limits: Value) {
    let image = format!("coracle.local/{name}:v1");
    cluster.import(&format!("{name}.wasm"), &image);

    let names = volumes.as_array().expect("a list").iter().map(|volume| volume["name"].as_str().expect("a name"));
    let mounts: Vec<_> = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    let container = json!({"name": "c", "image": image, "command": ["probe", "sleep", "3600000"],
        "volumeMounts": mounts, "resources": {"limits": limits}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": annotations},
        "spec": {"containers": [container], "volumes": volumes, "restartPolicy": "Never"}});
    cluster.apply(&pod.to_string());
}

/// Runs a script in a Pod, asserts that it succeeds, and returns its output.
fn sh(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.kubectl(&["exec", pod, "--", "sh", "-c", script]).trim().to_owned()
}

fn is_enospc(error: &str) -> bool {
    error.contains(ENOSPC) || error.to_lowercase().replace('-', "").contains("insufficientspace")
}

fn free_bytes(dir: &Path) -> u64 {
    let stat = rustix::fs::statvfs(dir).expect("statvfs");
    stat.f_bavail * stat.f_frsize
}

#[test]
fn endless_wasm_writers_get_an_error_and_leave_space_for_others() {
    test_support::require_root!();
    let cluster = Cluster::up_on_small_disk("size=200m,nr_inodes=2000", &["--eviction-hard=nodefs.available<10%"]);
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    cluster.apply(&claim.to_string());
    let volumes = json!([
        {"name": "empty", "emptyDir": {}},
        {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
        {"name": "claim", "persistentVolumeClaim": {"claimName": "data"}},
    ]);
    apply_pod(&cluster, "probe", volumes, json!({}), json!({}));
    let volumes = json!([{"name": "empty", "emptyDir": {}}]);
    let local = json!({"coracle.dev/key-value": "file:/empty", "coracle.dev/sqlite": "temporary", "coracle.dev/blobstore": "temporary"});
    apply_pod(&cluster, "probe-disk", volumes, local, json!({}));
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.kubectl(&["run", "bystander", "--image=coracle.local/probe-http:v1"]);
    for pod in ["pod/probe", "pod/probe-disk", "pod/bystander"] {
        cluster.wait_for("condition=Ready", pod);
    }
    let bystander = format!("{}:8080", cluster.field("pod/bystander", ".status.podIP")).parse().expect("an address");

    // Pods' data must leave 24 MiB, and an endless writer 28 MiB.
    let filler = fs::File::create(cluster.data().join("filler")).expect("create file");
    let length = free_bytes(cluster.data()) - 36 * MIB;
    rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), 0, length).expect("allocate");

    let writers = [
        ("probe", "write /tmp/fill", P2_WRITE_ERROR, "probe free /tmp/fill"),
        ("probe", "append /empty/fill", P2_WRITE_ERROR, "probe free /empty/fill"),
        ("probe", "write /claim/fill", P2_WRITE_ERROR, "probe free /claim/fill"),
        ("probe", "create /claim/fill", ENOSPC, "rm -r /claim/fill; echo again > /claim/file"),
        ("probe-disk", "blobstore", ENOSPC, "probe free blobstore"),
        ("probe-disk", "sqlite", "DatabaseFull", "probe free sqlite"),
        ("probe-disk", "key-value", "database or disk is full", "probe free key-value"),
    ];
    for (index, (pod, writer, expected, free)) in writers.into_iter().enumerate() {
        let error = sh(&cluster, pod, &format!("probe fill {writer}"));
        let left = free_bytes(cluster.data());
        assert!(left > 26 * MIB, "{writer} left {left} bytes");
        assert!(error.contains(expected), "{writer}: {error}");

        cluster.kubectl(&["create", "configmap", &format!("after-{index}")]);
        assert_eq!(http::get(bystander, "/log/served").expect("a response").code, 200, "{writer}");
        sh(&cluster, "bystander", &format!("echo small > /tmp/{index}"));
        sh(&cluster, pod, free);
    }

    // The budget does not apply to a filesystem of the Pod's own.
    let size = sh(&cluster, "probe", "probe fill write /memory > /dev/null; stat -c %s /memory/file");
    assert_eq!(size, MIB.to_string());
    assert_eq!(cluster.kubectl(&["get", "pods", "-o", "jsonpath={.items[*].status.phase}"]), "Running Running Running");
}

#[test]
fn storage_limits_reject_every_kind_of_wasm_write() {
    test_support::require_root!();
    let cluster = Cluster::up_on_small_disk("size=200m,nr_inodes=2000", &[]);
    // These guests use WASI preview 1, 0.2 and 0.3.
    let pods = ["probe-p1", "probe", "probe-disk"];
    for pod in pods {
        let volumes = json!([{"name": "small", "emptyDir": {"sizeLimit": "1Mi"}}, {"name": "other", "emptyDir": {}}]);
        apply_pod(&cluster, pod, volumes, json!({}), json!({"ephemeral-storage": "4Mi"}));
    }
    let assert_stops_below = |pod: &str, script: &str, file: &str, limit: u64| {
        let output = sh(&cluster, pod, &format!("{script} 2>&1; stat -c %s {file}"));
        let (error, size) = output.rsplit_once('\n').expect("an error and a size");
        let size: u64 = size.parse().expect("a number");
        assert!((limit * 3 / 4..limit).contains(&size), "{pod}: {script} wrote {size} bytes");
        let is_p2_libc = pod == "probe" && script.starts_with("probe");
        assert!(if is_p2_libc { error.contains(P2_WRITE_ERROR) } else { is_enospc(error) }, "{pod}: {script}: {error}");
    };

    for pod in pods {
        cluster.wait_for("condition=Ready", &format!("pod/{pod}"));
        let dir = if pod == "probe-disk" { "/small" } else { "/small/fill" };
        for method in ["write", "append"] {
            assert_stops_below(pod, &format!("probe fill {method} {dir}"), "/small/fill/file", MIB);
            sh(&cluster, pod, if pod == "probe-disk" { "rm -r /small/fill" } else { "probe free /small/fill" });
        }

        let error = sh(&cluster, pod, &format!("probe fill set-size {dir}; rm -r /small/fill"));
        assert!(is_enospc(&error), "{pod}: {error}");

        // Directory entries take no blocks on tmpfs, so these end at the reserve of inodes.
        for method in ["create", "mkdir", "link"] {
            let error = sh(&cluster, pod, &format!("probe fill {method} {dir}"));
            assert!(is_enospc(&error), "{pod}: {method}: {error}");
            assert!(rustix::fs::statvfs(cluster.data()).expect("statvfs").f_ffree > 100, "{pod}: {method}");
            sh(&cluster, pod, "rm -r /small/fill");
        }
    }

    for pod in ["probe-p1", "probe"] {
        sh(&cluster, pod, "probe resume /small/fill");
        let output = sh(&cluster, pod, "probe fill sparse /small/fill; stat -c %s /small/fill/file; rm -r /small/fill");
        let size = output.lines().nth(1).and_then(|size| size.parse::<u64>().ok());
        assert!(size.is_some_and(|size| (200 * MIB..256 * MIB).contains(&size)), "{pod}: {output}");

        for dir in ["/tmp/fill", "/other/fill"] {
            assert_stops_below(pod, &format!("probe fill write {dir}"), &format!("{dir}/file"), 4 * MIB);
            sh(&cluster, pod, &format!("probe free {dir}"));
        }
    }

    assert_stops_below("probe-disk", "probe fill p2-stream /small", "/small/fill/file", MIB);

    // The shell's redirections, and the `tar` that `kubectl cp` runs.
    sh(&cluster, "probe", "probe long 2000000 > /tmp/large");
    assert_stops_below("probe", "{ cat /tmp/large > /small/file; }", "/small/file", MIB);
    let output =
        sh(&cluster, "probe", "rm /small/file; tar cf - -C /tmp large | tar xf - -C /small 2>&1; ls -A /small");
    assert!(output.contains("large: No space left on device") && !output.contains("partial"), "{output}");
}
