//! Invalid images and containers that cannot start: each failure is reported in an event and leaks nothing.

use std::{io::Write, process::Command};

use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use tar::{EntryType, Header};

use crate::{
    cluster::Cluster,
    linux,
    registry::{Registry, digest},
};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// A single-layer image. The layer descriptor and the served blob are separate so that tests can make them disagree.
struct Image {
    layer: Value,
    blob: Vec<u8>,
    config: Value,
}

impl Image {
    /// Builds a valid image from an uncompressed layer.
    fn new(layer: Vec<u8>) -> Self {
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let digest = digest(&layer);
        Self {
            layer: json!({"mediaType": LAYER, "digest": digest, "size": layer.len()}),
            blob: layer,
            config: json!({"os": "linux", "architecture": architecture, "rootfs": {"diff_ids": [digest]}}),
        }
    }

    fn put(self, registry: &Registry, name: &str) {
        let layer = self.layer["digest"].as_str().expect("valid string");
        registry.put(format!("/v2/{name}/blobs/{layer}"), "application/octet-stream", self.blob);
        put(registry, name, &self.config, &json!([self.layer]));
    }
}

/// Pushes a config and a manifest for layers that are already in the registry.
fn put(registry: &Registry, name: &str, config: &Value, layers: &Value) {
    let config = config.to_string().into_bytes();
    let digest = digest(&config);
    let descriptor =
        json!({"mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": config.len()});
    registry.put(format!("/v2/{name}/blobs/{digest}"), "application/octet-stream", config);
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": descriptor, "layers": layers});
    registry.put(format!("/v2/{name}/manifests/v1"), MANIFEST, manifest.to_string().into_bytes());
}

/// Builds a layer of empty `(type, name, link target)` entries, bypassing the `tar` crate's path validation.
fn raw_layer(headers: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, name, target) in headers {
        let mut header = Header::new_gnu();
        header.set_entry_type(*kind);
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(0);
        header.set_cksum();
        archive.append(&header, std::io::empty()).expect("append tar entry");
    }

    archive.into_inner().expect("finish archive")
}

/// Returns a gzip bomb that expands to 1 GiB.
fn bomb() -> Vec<u8> {
    let mut member = GzEncoder::new(Vec::new(), Compression::best());
    member.write_all(&vec![0; 16 << 20]).expect("compress data");
    member.finish().expect("compress data").repeat(64)
}

/// Waits until each `(Pod, text)` has a `Failed` event whose message contains the text.
fn wait_for_failures(cluster: &Cluster, expected: &[(&str, &str)]) {
    let events = expected.iter().map(|(pod, text)| (format!("{pod} Failed: "), *text)).collect();
    cluster.watch_events(events, |(prefix, text), line| line.starts_with(prefix) && line.contains(text));
}

/// Returns a list of Pods, each running the image of the same name.
fn pods(registry: &Registry, names: &[&str]) -> String {
    let pod = |name: &&str| {
        let container = json!({"name": "c", "image": image(registry, name)});
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container]},
        })
    };
    let items: Vec<Value> = names.iter().map(pod).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

fn image(registry: &Registry, name: &str) -> String {
    format!("{}/{name}:v1", registry.host())
}

#[test]
fn invalid_images_are_reported_and_leak_nothing() {
    test_support::require_root!();
    let registry = Registry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let good = || Image::new(raw_layer(&[(EntryType::Regular, "file", "")]));
    let escaping = raw_layer(&[(EntryType::Regular, "../../escaped", "")]);
    let circular = [(EntryType::Symlink, "a", "b"), (EntryType::Symlink, "b", "a"), (EntryType::Regular, "a/file", "")];
    let other = digest(b"other");
    let with = |mut image: Image, change: fn(&mut Image)| {
        change(&mut image);
        image
    };

    // The truncated blob has no range to resume with.
    registry.ignore_ranges();
    let cases = [
        ("corrupt", with(good(), |image| image.blob[1535] ^= 1), "expected sha256:"),
        ("truncated", with(good(), |image| image.blob.truncate(700)), "ends after 700 of"),
        ("enormous", Image::new(bomb()), "suspected decompression bomb"),
        ("escaping", Image::new(escaping), "escapes the layer root"),
        ("circular", Image::new(raw_layer(&circular)), "symbolic links"),
        ("unknown", with(good(), |image| image.layer["mediaType"] = json!("text/x-poem")), "type \"text/x-poem\""),
        ("elsewhere", with(good(), |image| image.config["architecture"] = json!("vax")), "built for linux/vax"),
        ("lying", with(good(), |image| image.config["rootfs"]["diff_ids"] = json!([digest(b"other")])), other.as_str()),
    ];
    let expected = cases.iter().map(|(name, _, text)| (*name, *text)).chain([("absent", "not found")]);
    let expected = expected.collect::<Vec<_>>();
    let names = expected.iter().map(|(name, _)| *name).collect::<Vec<_>>();
    for (name, image, _) in cases {
        image.put(&registry, name);
    }

    let images = || {
        let mut files = cluster.host_resources().expect("runtime has started").files();
        files.retain(|path| path.starts_with(cluster.data().join("agent/runtime/images")));
        files
    };
    let before = images();
    cluster.apply(&pods(&registry, &names));
    wait_for_failures(&cluster, &expected);
    let reason = cluster.field("pod/lying", ".status.containerStatuses[0].state.waiting.reason");
    assert!(["ErrImagePull", "ImagePullBackOff"].contains(&reason.as_str()), "{reason}");

    cluster.kubectl(&["delete", "pod", "--all", "--timeout=60s"]);
    linux::wait_for_cleanup(&cluster);
    // A pull outlives its Pod, as in the kubelet, so a retry may still be unpacking.
    cluster.poll(|| {
        let changed = Vec::from_iter(images().symmetric_difference(&before).cloned());
        if changed.is_empty() { Ok(()) } else { Err(format!("the image store has changed: {changed:#?}")) }
    });
}

#[test]
fn containers_that_cannot_start_report_the_cause() {
    test_support::require_root!();
    let registry = Registry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let path = |kind: &str, digest: &Value| format!("/v2/busybox/{kind}/{}", digest.as_str().expect("valid string"));
    let busybox: Value = serde_json::from_slice(&registry.get(&path("manifests", &json!("v1")))).expect("valid JSON");
    let config = registry.get(&path("blobs", &busybox["config"]["digest"]));
    let config: Value = serde_json::from_slice(&config).expect("valid JSON");

    // Pod name, image config and expected error.
    let cases = [
        (
            "missing",
            json!({"Entrypoint": ["/bin/fly"]}),
            "exec: \"/bin/fly\": stat /bin/fly: no such file or directory",
        ),
        ("unknown", json!({"Entrypoint": ["fly"]}), "exec: \"fly\": executable file not found in $PATH"),
        ("directory", json!({"Entrypoint": ["/bin"]}), "exec: \"/bin\": is a directory"),
        // The kubelet mounts this file, and it is not executable.
        ("text", json!({"Entrypoint": ["/etc/hosts"]}), "exec: \"/etc/hosts\": permission denied"),
        ("nothing", json!({}), "no command specified"),
        ("stranger", json!({"Cmd": ["true"], "User": "stranger"}), "unable to find user stranger: no matching entries"),
    ];

    for (name, overrides, _) in &cases {
        let mut config = config.clone();
        config["config"] = overrides.clone();
        for layer in busybox["layers"].as_array().expect("layers") {
            let blob = registry.get(&path("blobs", &layer["digest"]));
            registry.put(path("blobs", &layer["digest"]).replace("busybox", name), "application/octet-stream", blob);
        }
        put(&registry, name, &config, &busybox["layers"]);
    }

    let names = cases.iter().map(|(name, _, _)| *name).collect::<Vec<_>>();
    cluster.apply(&pods(&registry, &names));

    // An image that runs as root violates `runAsNonRoot`.
    let mut root_pod: Value = serde_json::from_str(&pods(&registry, &["busybox"])).expect("valid JSON");
    root_pod["items"][0]["spec"]["securityContext"] = json!({"runAsNonRoot": true});
    cluster.apply(&root_pod.to_string());
    let error = "Error: container has runAsNonRoot and image will run as root (pod: \"busybox_default(";
    let expected = cases.iter().map(|(name, _, text)| (*name, *text)).chain([("busybox", error)]);
    wait_for_failures(&cluster, &expected.collect::<Vec<_>>());
    let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerConfigError";
    cluster.wait_for(waiting, "pod/busybox");
    cluster.kubectl(&["delete", "pod", "--all", "--timeout=60s"]);
    linux::wait_for_cleanup(&cluster);
}

#[test]
fn image_pull_succeeds_after_disk_space_is_freed() {
    test_support::require_root!();
    let registry = Registry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let dir = cluster.data().join("agent/runtime/images");
    let mount_point = dir.to_str().expect("valid string");
    let run = |args: &[&str]| assert!(Command::new(args[0]).args(&args[1..]).status().expect("run command").success());

    // The restarted runtime gets an image store too small for busybox.
    run(&["mount", "-t", "tmpfs", "-o", "size=512k", "none", mount_point]);
    run(&["kill", "-9", &cluster.runtime_pid().to_string()]);
    cluster.apply(&pods(&registry, &["busybox"]));
    wait_for_failures(&cluster, &[("busybox", "no space left on device")]);
    let left = std::fs::read_dir(dir.join("tmp")).expect("create directory").count();
    assert_eq!(left, 0, "partial downloads must be removed");
    run(&["mount", "-o", "remount,size=64m", mount_point]);

    // Re-create the Pod to skip the image pull backoff.
    cluster.kubectl(&["delete", "pod", "busybox", "--timeout=60s"]);
    cluster.apply(&pods(&registry, &["busybox"]));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/busybox");
}
