//! Images and containers that cannot be: each is said so in an event, and nothing is left of it.

use std::{io::Write, process::Command, thread, time::Instant};

use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use tar::{EntryType, Header};

use crate::{
    cluster::{Cluster, DEADLINE},
    linux,
    registry::{Registry, digest},
};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// An image of one layer, as it is said to be and as it is sent.
struct Image {
    layer: Value,
    sent: Vec<u8>,
    config: Value,
}

impl Image {
    /// One that is as it should be.
    fn of(layer: Vec<u8>) -> Self {
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let digest = digest(&layer);
        Self {
            layer: json!({"mediaType": LAYER, "digest": digest, "size": layer.len()}),
            sent: layer,
            config: json!({"os": "linux", "architecture": architecture, "rootfs": {"diff_ids": [digest]}}),
        }
    }

    fn put(self, registry: &Registry, name: &str) {
        let layer = self.layer["digest"].as_str().expect("text");
        registry.put(format!("/v2/{name}/blobs/{layer}"), "application/octet-stream", self.sent);
        put(registry, name, &self.config, &json!([self.layer]));
    }
}

/// Makes an image of layers that are there.
fn put(registry: &Registry, name: &str, config: &Value, layers: &Value) {
    let config = config.to_string().into_bytes();
    let digest = digest(&config);
    let descriptor =
        json!({"mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": config.len()});
    registry.put(format!("/v2/{name}/blobs/{digest}"), "application/octet-stream", config);
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": descriptor, "layers": layers});
    registry.put(format!("/v2/{name}/manifests/v1"), MANIFEST, manifest.to_string().into_bytes());
}

/// A layer of entries without content, whose names no library would write: what each is, its name, and where it leads.
fn entries(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, name, target) in entries {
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
        archive.append(&header, std::io::empty()).expect("an entry");
    }
    archive.into_inner().expect("an archive")
}

/// Some kilobytes that are a gigabyte.
fn bomb() -> Vec<u8> {
    let mut member = GzEncoder::new(Vec::new(), Compression::best());
    member.write_all(&vec![0; 16 << 20]).expect("compressed");
    member.finish().expect("compressed").repeat(64)
}

/// Waits until an event of each Pod says that something failed, in these words.
fn until_said(cluster: &Cluster, expected: &[(&str, &str)]) {
    let line = "jsonpath={range .items[*]}{.involvedObject.name} {.reason} {.message}{\"\\n\"}{end}";
    let begun = Instant::now();
    loop {
        let events = cluster.kubectl(&["get", "events", "-o", line]);
        let is_said = |(pod, text): &&(&str, &str)| {
            let start = format!("{pod} Failed ");
            events.lines().any(|line| line.starts_with(&start) && line.contains(text))
        };
        let Some(missing) = expected.iter().find(|row| !is_said(row)) else { return };
        assert!(begun.elapsed() < DEADLINE, "nobody said {missing:?}, but:\n{events}{}", cluster.last_logs());
        thread::yield_now();
    }
}

/// Pods that are called as their images.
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
fn images_that_cannot_be_had_are_said_so_and_leave_nothing() {
    test_support::require_root!();
    let registry = Registry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let good = || Image::of(entries(&[(EntryType::Regular, "file", "")]));
    let escaping = entries(&[(EntryType::Regular, "../../escaped", "")]);
    let circular = [(EntryType::Symlink, "a", "b"), (EntryType::Symlink, "b", "a"), (EntryType::Regular, "a/file", "")];
    let other = digest(b"other");
    let with = |mut image: Image, change: fn(&mut Image)| {
        change(&mut image);
        image
    };
    let cases = [
        ("corrupt", with(good(), |image| image.sent[1535] ^= 1), "expected sha256:"),
        ("truncated", with(good(), |image| image.sent.truncate(700)), "Invalid digest"),
        ("enormous", Image::of(bomb()), "suspected decompression bomb"),
        ("escaping", Image::of(escaping), "escapes the layer root"),
        ("circular", Image::of(entries(&circular)), "symbolic links"),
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
        let mut files = cluster.traces().expect("it has a runtime").files();
        files.retain(|path| path.starts_with(cluster.data().join("agent/runtime/images")));
        files
    };
    let before = images();
    cluster.apply(&pods(&registry, &names));
    until_said(&cluster, &expected);
    let reason = cluster.field("pod/lying", ".status.containerStatuses[0].state.waiting.reason");
    assert!(["ErrImagePull", "ImagePullBackOff"].contains(&reason.as_str()), "{reason}");
    cluster.kubectl(&["delete", "pod", "--all", "--timeout=60s"]);
    linux::nothing_is_left(&cluster);
    assert_eq!(images(), before);
}

#[test]
fn containers_that_cannot_run_say_why() {
    test_support::require_root!();
    let registry = Registry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let path = |kind: &str, digest: &Value| format!("/v2/busybox/{kind}/{}", digest.as_str().expect("text"));
    let busybox: Value = serde_json::from_slice(&registry.get(&path("manifests", &json!("v1")))).expect("JSON");
    let config = registry.get(&path("blobs", &busybox["config"]["digest"]));
    let config: Value = serde_json::from_slice(&config).expect("JSON");
    // What an image says of its containers, and what comes of it.
    let cases = [
        (
            "missing",
            json!({"Entrypoint": ["/bin/fly"]}),
            "exec: \"/bin/fly\": stat /bin/fly: no such file or directory",
        ),
        ("unknown", json!({"Entrypoint": ["fly"]}), "exec: \"fly\": executable file not found in $PATH"),
        ("folder", json!({"Entrypoint": ["/bin"]}), "exec: \"/bin\": is a directory"),
        // The kubelet brings it.
        ("text", json!({"Entrypoint": ["/etc/hosts"]}), "exec: \"/etc/hosts\": permission denied"),
        ("nothing", json!({}), "no command specified"),
        ("stranger", json!({"Cmd": ["true"], "User": "stranger"}), "unable to find user stranger: no matching entries"),
    ];
    for (name, own, _) in &cases {
        let mut config = config.clone();
        config["config"] = own.clone();
        for layer in busybox["layers"].as_array().expect("layers") {
            let blob = registry.get(&path("blobs", &layer["digest"]));
            registry.put(path("blobs", &layer["digest"]).replace("busybox", name), "application/octet-stream", blob);
        }
        put(&registry, name, &config, &busybox["layers"]);
    }
    let names = cases.iter().map(|(name, _, _)| *name).collect::<Vec<_>>();
    cluster.apply(&pods(&registry, &names));
    // An image that is root's, where that is not allowed.
    let mut roots: Value = serde_json::from_str(&pods(&registry, &["busybox"])).expect("JSON");
    roots["items"][0]["spec"]["securityContext"] = json!({"runAsNonRoot": true});
    cluster.apply(&roots.to_string());
    let refusal = "Error: container has runAsNonRoot and image will run as root (pod: \"busybox_default(";
    let expected = cases.iter().map(|(name, _, text)| (*name, *text)).chain([("busybox", refusal)]);
    until_said(&cluster, &expected.collect::<Vec<_>>());
    let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerConfigError";
    cluster.wait_for(waiting, "pod/busybox");
    cluster.kubectl(&["delete", "pod", "--all", "--timeout=60s"]);
    linux::nothing_is_left(&cluster);
}

#[test]
fn an_image_for_which_there_is_no_space_is_pulled_once_there_is() {
    test_support::require_root!();
    let registry = Registry::start();
    let cluster = Cluster::up_with(&["--insecure-registry", registry.host()]);
    let folder = cluster.data().join("agent/runtime/images");
    let place = folder.to_str().expect("text");
    let run = |words: &[&str]| assert!(Command::new(words[0]).args(&words[1..]).status().expect("it runs").success());
    // The next runtime finds a disk that is smaller than busybox.
    run(&["mount", "-t", "tmpfs", "-o", "size=512k", "none", place]);
    run(&["kill", "-9", &cluster.runtime_pid().to_string()]);
    cluster.apply(&pods(&registry, &["busybox"]));
    until_said(&cluster, &[("busybox", "No space left on device")]);
    let left = std::fs::read_dir(folder.join("tmp")).expect("a folder").count();
    assert_eq!(left, 0, "what there was room for is gone");
    run(&["mount", "-o", "remount,size=64m", place]);
    // Who has failed waits for a while.
    cluster.kubectl(&["delete", "pod", "busybox", "--timeout=60s"]);
    cluster.apply(&pods(&registry, &["busybox"]));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/busybox");
}
