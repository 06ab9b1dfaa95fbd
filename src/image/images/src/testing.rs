//! Test fixtures for Linux images.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
};

use oci::{
    Digest,
    media_type::{OCI_CONFIG, OCI_MANIFEST},
};
use tar::{EntryType, Header};

use crate::{Compiler, layers::LayerDigests};

pub const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// Compiles in the process of the test.
pub const COMPILER: Compiler = Compiler { backend: &wasm_compiler::Cranelift, child: None };

/// A layer entry. Its path is written verbatim.
#[derive(Debug, Clone, Copy)]
pub enum TarEntry<'a> {
    File(&'a str, &'a str),
    Directory(&'a str),
    Symlink(&'a str, &'a str),
    HardLink(&'a str, &'a str),
    /// A character device with its major and minor number.
    Device(&'a str, u32, u32),
}

/// Builds an empty entry's header with `path` written verbatim. The caller sets the checksum.
pub fn header(kind: EntryType, path: &str) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_mode(if kind == EntryType::Directory { 0o755 } else { 0o644 });
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header.set_mtime(1_700_000_000);
    header
}

/// Builds a layer, including entries that tar libraries would reject.
pub fn layer(entries: &[TarEntry<'_>]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for entry in entries {
        let (mut header, link, content) = match *entry {
            TarEntry::File(path, content) => (header(EntryType::Regular, path), "", content),
            TarEntry::Directory(path) => (header(EntryType::Directory, path), "", ""),
            TarEntry::Symlink(path, target) => (header(EntryType::Symlink, path), target, ""),
            TarEntry::HardLink(path, target) => (header(EntryType::Link, path), target, ""),
            TarEntry::Device(path, major, minor) => {
                let mut header = header(EntryType::Char, path);
                header.set_device_major(major).expect("a number");
                header.set_device_minor(minor).expect("a number");
                (header, "", "")
            }
        };
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_size(content.len() as u64);
        header.set_cksum();
        builder.append(&header, content.as_bytes()).expect("an entry");
    }

    builder.into_inner().expect("an archive")
}

/// Returns the expected digests and size of an uncompressed layer.
pub fn expected(layer: &[u8]) -> LayerDigests {
    LayerDigests { packed: Digest::of(layer), size: layer.len() as u64, diff: Digest::of(layer) }
}

/// A Linux image with uncompressed layers.
pub struct Image {
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
    pub layers: Vec<Vec<u8>>,
}

/// Builds an image with `config` as its container defaults.
pub fn image(layers: &[Vec<u8>], config: serde_json::Value) -> Image {
    let diffs: Vec<Digest> = layers.iter().map(|layer| Digest::of(layer)).collect();
    let config = serde_json::json!({"os": "linux", "config": config, "rootfs": {"type": "layers", "diff_ids": diffs}});
    image_with_config(layers, config)
}

/// Builds an image with `config` as its entire image config.
pub fn image_with_config(layers: &[Vec<u8>], config: serde_json::Value) -> Image {
    let config = config.to_string().into_bytes();
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": descriptor(OCI_CONFIG, &config),
        "layers": layers.iter().map(|content| descriptor(LAYER, content)).collect::<Vec<_>>(),
    });
    Image { manifest: manifest.to_string().into_bytes(), config, layers: layers.to_vec() }
}

fn descriptor(kind: &str, content: &[u8]) -> serde_json::Value {
    serde_json::json!({"mediaType": kind, "digest": Digest::of(content), "size": content.len()})
}

impl Image {
    /// Returns the manifest, config and layer blobs.
    pub fn blobs(&self) -> impl Iterator<Item = &Vec<u8>> {
        [&self.manifest, &self.config].into_iter().chain(&self.layers)
    }

    /// Writes the image to `dir` as an OCI layout.
    pub fn write_to(&self, dir: &Path) {
        fs::create_dir_all(dir.join("blobs/sha256")).expect("a directory");
        for blob in self.blobs() {
            fs::write(dir.join("blobs/sha256").join(Digest::of(blob).hex()), blob).expect("write succeeds");
        }
        let entry = descriptor(OCI_MANIFEST, &self.manifest);
        let index = serde_json::json!({"schemaVersion": 2, "manifests": [entry]});
        fs::write(dir.join("index.json"), index.to_string()).expect("write succeeds");
    }
}

/// Describes every file below `root` in one line: type, content, mode, owner, mtime and xattrs.
pub fn listing(root: &Path) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            let data = fs::symlink_metadata(&path).expect("what is listed is there");
            let kind = data.file_type();
            let description = if kind.is_dir() {
                dirs.push(path.clone());
                "directory".to_owned()
            } else if kind.is_symlink() {
                format!("link to {}", fs::read_link(&path).expect("a link").display())
            } else if kind.is_file() {
                format!("file {} x{}", Digest::of(&fs::read(&path).expect("a file")).hex(), data.nlink())
            } else if kind.is_fifo() {
                "fifo".to_owned()
            } else {
                format!("device {:x}", data.rdev())
            };

            let mut names = vec![0; 4096];
            let length = rustix::fs::llistxattr(&path, &mut names).unwrap_or_default();
            let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
            let attributes: BTreeMap<String, String> = names
                .map(|name| {
                    let name = String::from_utf8_lossy(name).into_owned();
                    let mut value = vec![0; 4096];
                    let length = rustix::fs::lgetxattr(&path, &name, &mut value).expect("an attribute");
                    (name, hex::encode(&value[..length]))
                })
                .collect();

            let mode = data.mode() & 0o7777;
            let uid = data.uid();
            let gid = data.gid();
            let changed = format!("{}.{}", data.mtime(), data.mtime_nsec());
            let name = path.strip_prefix(root).expect("below").to_string_lossy().into_owned();
            all.insert(name, format!("{description} {mode:o} {uid}:{gid} {changed} {attributes:?}"));
        }
    }

    all
}
