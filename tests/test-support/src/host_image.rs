//! Builds Linux images from this host's programs, as stand-ins for public images.

use std::{
    collections::BTreeMap,
    env::consts::ARCH,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::{FakeRegistry, checkout};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const BUSYBOX: &str = "/bin/busybox";

/// An image of one layer. Paths in it are absolute, and their parents are created.
pub struct HostImage {
    layer: Builder<Vec<u8>>,
    /// The host's programs and shared objects whose libraries the image needs.
    binaries: Vec<PathBuf>,
}

impl HostImage {
    /// Returns an image with busybox's applets in `/bin`, and `/tmp`.
    pub fn with_busybox() -> Self {
        let mut image = Self { layer: Builder::new(Vec::new()), binaries: Vec::new() };
        image.layer.follow_symlinks(false);
        image.copy(BUSYBOX, BUSYBOX).writable_dir("/tmp");

        let applets = stdout_of(Command::new(BUSYBOX).arg("--list"));
        for applet in applets.lines().filter(|applet| *applet != "busybox") {
            image.symlink(&format!("/bin/{applet}"), "busybox");
        }
        image
    }

    /// Copies a file or a directory from the host. A file and each `.so` in a directory bring their shared libraries.
    pub fn copy(&mut self, source: impl AsRef<Path>, path: &str) -> &mut Self {
        let source = source.as_ref();
        let source = fs::canonicalize(source).unwrap_or_else(|error| panic!("{}: {error}", source.display()));
        if source.is_dir() {
            self.layer.append_dir_all(relative(path), &source).expect("append directory");
            let found = stdout_of(Command::new("find").arg(&source).args(["-name", "*.so"]));
            self.binaries.extend(found.lines().map(PathBuf::from));
        } else {
            self.layer.append_path_with_name(&source, relative(path)).expect("append file");
            self.binaries.push(source);
        }
        self
    }

    /// Adds a file that everyone can read and execute.
    pub fn file(&mut self, path: &str, content: &str) -> &mut Self {
        append_file(&mut self.layer, relative(path), content.as_bytes());
        self
    }

    /// Adds a symlink.
    pub fn symlink(&mut self, path: &str, target: &str) -> &mut Self {
        let mut header = header(EntryType::Symlink, 0o777, 0);
        self.layer.append_link(&mut header, relative(path), target).expect("append symlink");
        self
    }

    /// Adds a directory with the mode of `/tmp`.
    pub fn writable_dir(&mut self, path: &str) -> &mut Self {
        let mut header = header(EntryType::Directory, 0o1777, 0);
        self.layer.append_data(&mut header, relative(path), io::empty()).expect("append directory");
        self
    }

    /// Returns the image `name` in the format of `docker save`. `config` is the OCI `config` object, with fields such as `Env` and `Cmd`.
    pub fn save(self, name: &str, config: &Value) -> Vec<u8> {
        let (layer, config) = self.finish(config);
        let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]);

        let mut archive = Builder::new(Vec::new());
        append_file(&mut archive, "manifest.json", manifest.to_string().as_bytes());
        append_file(&mut archive, "config.json", config.to_string().as_bytes());
        append_file(&mut archive, "layer.tar", &layer);
        archive.into_inner().expect("finish archive")
    }

    /// Serves the image as `REPOSITORY:TAG`. `config` is as for [`Self::save`].
    pub fn serve(self, registry: &FakeRegistry, repository: &str, tag: &str, config: &Value) {
        let add_blob = |media_type: &str, content: Vec<u8>| {
            let digest = digest(&content);
            let descriptor = json!({"mediaType": media_type, "digest": digest, "size": content.len()});
            registry.put(format!("/v2/{repository}/blobs/{digest}"), "application/octet-stream", content);
            descriptor
        };
        let (layer, config) = self.finish(config);
        let layer = add_blob("application/vnd.oci.image.layer.v1.tar", layer);
        let config = add_blob("application/vnd.oci.image.config.v1+json", config.to_string().into_bytes());

        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
        let manifest = manifest.to_string().into_bytes();
        for reference in [tag, &digest(&manifest)] {
            registry.put(format!("/v2/{repository}/manifests/{reference}"), MANIFEST, manifest.clone());
        }
    }

    /// Returns the layer and the image's whole config.
    fn finish(mut self, config: &Value) -> (Vec<u8>, Value) {
        for (path, source) in self.libraries() {
            append_file(&mut self.layer, relative(&path), &fs::read(source).expect("read library"));
        }
        let layer = self.layer.into_inner().expect("finish archive");

        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let rootfs = json!({"type": "layers", "diff_ids": [digest(&layer)]});
        (layer, json!({"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}))
    }

    /// Returns the host path of the dynamic linker and of each library, by its path in the image.
    fn libraries(&self) -> BTreeMap<String, String> {
        // `scripts/setup.sh` unpacks the libraries that the host lacks for its servers.
        let unpacked = checkout().join(format!(".tools/servers/usr/lib/{ARCH}-linux-gnu"));
        // ldd fails for the files that are not dynamically linked, but lists the others.
        let output = Command::new("ldd").args(&self.binaries).env("LD_LIBRARY_PATH", unpacked).output();
        let output = String::from_utf8(output.expect("run ldd").stdout).expect("valid string");

        let libraries = output.lines().filter_map(|line| {
            let (entry, _address) = line.trim().rsplit_once(" (")?;
            let (name, source) = entry.split_once(" => ").unwrap_or((entry, entry));
            let path = Path::new("/usr/lib").join(name).display().to_string();
            source.starts_with('/').then(|| (path, source.to_owned()))
        });
        libraries.collect()
    }
}

/// Runs a command that must succeed.
pub(crate) fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("failed to run {command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("valid string")
}

fn digest(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(content)))
}

fn relative(path: &str) -> &str {
    path.trim_start_matches('/')
}

fn header(entry_type: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(entry_type);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

fn append_file(archive: &mut Builder<Vec<u8>>, path: &str, content: &[u8]) {
    archive.append_data(&mut header(EntryType::Regular, 0o755, content.len()), path, content).expect("append file");
}
