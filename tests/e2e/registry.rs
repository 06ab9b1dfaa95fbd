//! A test registry that serves one Linux image, built from the host's busybox, under several tags.

use std::{net::Ipv4Addr, ops::Deref, os::unix::fs::symlink, path::Path, process::Command};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use test_support::FakeRegistry;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const BUSYBOX: &str = "/bin/busybox";
/// Tag, entrypoint and command of each variant of the image.
const TAGS: [(&str, &[&str], &[&str]); 3] = [
    ("v1", &[], &["/bin/sh"]),
    ("echo", &["echo", "entrypoint"], &["default", "arguments"]),
    ("pause", &["/bin/sleep", "infinity"], &[]),
];

/// A [`FakeRegistry`] preloaded with the busybox image.
pub struct Registry(FakeRegistry);

impl Deref for Registry {
    type Target = FakeRegistry;

    fn deref(&self) -> &FakeRegistry {
        &self.0
    }
}

impl Registry {
    /// Starts the registry on loopback.
    pub fn start() -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST)
    }

    /// Starts the registry on `address`, for access from simulated hosts.
    pub fn start_at(address: Ipv4Addr) -> Self {
        let registry = Self(FakeRegistry::start_at(address));
        let layer = registry.add_blob(LAYER, layer());
        for (tag, entrypoint, command) in TAGS {
            registry.add_manifest(tag, &layer, entrypoint, command);
        }
        registry
    }

    /// Adds a Linux image that contains only `file`, and returns its reference.
    pub fn add_image(&self, tag: &str, file: &Path) -> String {
        let mut layer = tar::Builder::new(Vec::new());
        layer.append_path_with_name(file, "file").expect("append to archive");
        let layer = self.add_blob(LAYER, layer.into_inner().expect("finish archive"));
        self.add_manifest(tag, &layer, &[], &[]);
        format!("{}/busybox:{tag}", self.host())
    }

    /// Stores a blob and returns its descriptor.
    fn add_blob(&self, media_type: &str, content: Vec<u8>) -> Value {
        let digest = digest(&content);
        let descriptor = json!({"mediaType": media_type, "digest": digest, "size": content.len()});
        self.put(format!("/v2/busybox/blobs/{digest}"), "application/octet-stream", content);
        descriptor
    }

    fn add_manifest(&self, tag: &str, layer: &Value, entrypoint: &[&str], command: &[&str]) {
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let config = json!({
            "architecture": architecture, "os": "linux",
            "config": {"Entrypoint": entrypoint, "Cmd": command, "Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
        });
        let config = self.add_blob("application/vnd.oci.image.config.v1+json", config.to_string().into_bytes());

        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
        let manifest = manifest.to_string().into_bytes();
        for reference in [tag, &digest(&manifest)] {
            self.put(format!("/v2/busybox/manifests/{reference}"), MANIFEST, manifest.clone());
        }
    }

    /// Returns the reference of the `v1` busybox image.
    pub fn image(&self) -> String {
        format!("{}/busybox:v1", self.host())
    }
}

/// Returns the OCI digest of `content`.
pub fn digest(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(content)))
}

/// Builds a root file system layer with busybox and a symlink for each applet.
fn layer() -> Vec<u8> {
    assert!(Path::new(BUSYBOX).exists(), "{BUSYBOX} is missing: `scripts/setup.sh test` installs it");
    let dir = tempfile::tempdir().expect("create directory");
    let bin = dir.path().join("bin");
    std::fs::create_dir(&bin).expect("create directory");
    std::fs::create_dir(dir.path().join("tmp")).expect("create directory");
    std::fs::copy(BUSYBOX, bin.join("busybox")).expect("copy busybox");
    let names = Command::new(BUSYBOX).arg("--list").output().expect("run command").stdout;
    let names = String::from_utf8(names).expect("valid string");
    for name in names.lines().filter(|name| *name != "busybox") {
        symlink("busybox", bin.join(name)).expect("create symlink");
    }

    let mut layer = tar::Builder::new(Vec::new());
    layer.follow_symlinks(false);
    layer.append_dir_all(".", dir.path()).expect("append to archive");
    layer.into_inner().expect("finish archive")
}
