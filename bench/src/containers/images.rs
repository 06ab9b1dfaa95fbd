//! Test images, and an in-process OCI registry that serves them over loopback.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{StatusCode, Uri, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::get,
};
use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::error::BenchError;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const WASM_LAYER: &str = "application/wasm";
const BUSYBOX: &str = "/bin/busybox";
/// Host directories that fill the large image with a mix of large and small files, like a distribution image.
const HOST_DIRS: [&str; 2] = ["/usr/lib", "/usr/share"];
const LAYER_BYTES_MAX: u64 = 64 << 20;

const SLEEP: &[&str] = &["/bin/sleep", "1000000"];
/// The port of the HTTP servers' images. runwasi has it by default.
pub const WEB_PORT: u16 = 8080;

/// The registry, which serves until the process exits.
pub struct Registry {
    /// `HOST:PORT`.
    pub host: String,
    /// Uncompressed size of the large image's layers.
    pub large_bytes: u64,
    /// The busybox root filesystem as an uncompressed tar archive.
    pub files: Vec<u8>,
}

/// Media type and body, by URL path.
#[derive(Default)]
struct Content(HashMap<String, (&'static str, Bytes)>);

/// The content of a registry, and the fields of [`Registry`] that describe it.
struct Images {
    content: Content,
    large_bytes: u64,
    files: Vec<u8>,
}

impl Registry {
    /// Builds the images, which takes a few seconds, and starts serving them.
    pub async fn start() -> Result<Self, BenchError> {
        Self::serve(build_images).await
    }

    /// Serves the busybox image, and those of two HTTP servers: the Wasm `component`, and busybox's `httpd`.
    pub async fn start_with_servers(component: Vec<u8>) -> Result<Self, BenchError> {
        Self::serve(move || build_server_images(component)).await
    }

    async fn serve(build: impl FnOnce() -> io::Result<Images> + Send + 'static) -> Result<Self, BenchError> {
        let built = tokio::task::spawn_blocking(build).await.map_err(|error| BenchError::Other(error.to_string()))?;
        let Images { mut content, large_bytes, files } = built.map_err(BenchError::file("test images"))?;
        content.0.insert("/v2/".to_owned(), ("application/json", Bytes::from_static(b"{}")));

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.map_err(BenchError::file("127.0.0.1:0"))?;
        let host = listener.local_addr().map_err(BenchError::file("127.0.0.1:0"))?.to_string();
        let router = Router::new().fallback(get(serve_content)).with_state(Arc::new(content));
        tokio::spawn(async move { axum::serve(listener, router).await });
        Ok(Self { host, large_bytes, files })
    }

    /// Returns the reference of the busybox image, whose default entrypoint sleeps.
    pub fn busybox(&self) -> String {
        format!("{}/busybox:v1", self.host)
    }

    /// Returns the reference of the Wasm component's image.
    pub fn component(&self) -> String {
        format!("{}/component:v1", self.host)
    }

    /// Returns the reference of the busybox image whose entrypoint serves a page.
    pub fn httpd(&self) -> String {
        format!("{}/httpd:v1", self.host)
    }

    /// Returns the reference of the image used to measure pull throughput.
    pub fn large(&self) -> String {
        format!("{}/large:v1", self.host)
    }
}

async fn serve_content(State(content): State<Arc<Content>>, uri: Uri) -> Response {
    match content.0.get(uri.path()) {
        Some((kind, content)) => {
            // Skip the digest header for layers: the client already knows it, and hashing is slow.
            let digest = (*kind != LAYER).then(|| [("docker-content-digest", digest(content))]);
            (digest, [(CONTENT_TYPE, *kind)], content.clone()).into_response()
        }
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn digest(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(content)))
}

impl Content {
    fn add(&mut self, image: &str, kind: &'static str, content: Vec<u8>) -> Value {
        let digest = digest(&content);
        let descriptor = json!({"mediaType": kind, "digest": digest, "size": content.len()});
        let dir = if kind == MANIFEST { "manifests" } else { "blobs" };
        self.0.insert(format!("/v2/{image}/{dir}/{digest}"), (kind, content.into()));
        descriptor
    }

    fn add_image(&mut self, image: &str, layers: &[Vec<u8>], entrypoint: &[&str]) -> io::Result<()> {
        let descriptors = layers.iter().map(|layer| {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            io::copy(&mut layer.as_slice(), &mut encoder)?;
            Ok(self.add(image, LAYER, encoder.finish()?))
        });
        let descriptors = descriptors.collect::<io::Result<Vec<Value>>>()?;
        self.add_manifest(image, image_config(layers, entrypoint), &descriptors);
        Ok(())
    }

    fn add_wasm_image(&mut self, image: &str, component: Vec<u8>) {
        let layer = self.add(image, WASM_LAYER, component);
        let config = json!({
            "architecture": "wasm", "os": "wasip1", "rootfs": {"type": "layers", "diff_ids": []},
            "config": {"Entrypoint": ["component.wasm"]},
        });
        self.add_manifest(image, config.to_string().into_bytes(), &[layer]);
    }

    fn add_manifest(&mut self, image: &str, config: Vec<u8>, layers: &[Value]) {
        let config = self.add(image, CONFIG, config);
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers});
        let manifest = manifest.to_string().into_bytes();
        self.0.insert(format!("/v2/{image}/manifests/v1"), (MANIFEST, manifest.clone().into()));
        self.add(image, MANIFEST, manifest);
    }
}

fn image_config(layers: &[Vec<u8>], entrypoint: &[&str]) -> Vec<u8> {
    let diff_ids: Vec<String> = layers.iter().map(|layer| digest(layer)).collect();
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config = json!({
        "architecture": architecture, "os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "config": {"Entrypoint": entrypoint, "Env": ["PATH=/bin"]},
    });
    config.to_string().into_bytes()
}

/// Writes the busybox image to `path`, in the format of `docker save`.
pub fn save_busybox(path: &Path, reference: &str) -> io::Result<()> {
    let layer = busybox()?;
    let config = image_config(std::slice::from_ref(&layer), SLEEP);
    let manifest = json!([{"Config": "config.json", "RepoTags": [reference], "Layers": ["layer.tar"]}]);
    let files = [("manifest.json", manifest.to_string().into_bytes()), ("config.json", config), ("layer.tar", layer)];

    let mut archive = tar::Builder::new(File::create(path)?);
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, content.as_slice())?;
    }
    archive.finish()
}

fn build_images() -> io::Result<Images> {
    let mut content = Content::default();
    let files = busybox()?;
    content.add_image("busybox", std::slice::from_ref(&files), SLEEP)?;
    let large = HOST_DIRS.map(|dir| archive_host_files(Path::new(dir)));
    let large = large.into_iter().collect::<io::Result<Vec<_>>>()?;
    content.add_image("large", &large, SLEEP)?;
    Ok(Images { content, large_bytes: large.iter().map(|layer| layer.len() as u64).sum(), files })
}

fn build_server_images(component: Vec<u8>) -> io::Result<Images> {
    let mut content = Content::default();
    let files = busybox()?;
    let layers = std::slice::from_ref(&files);
    content.add_image("busybox", layers, SLEEP)?;
    let httpd = format!("mkdir /www && echo Hello >/www/index.html && exec httpd -f -p {WEB_PORT} -h /www");
    content.add_image("httpd", layers, &["/bin/sh", "-c", &httpd])?;
    content.add_wasm_image("component", component);
    Ok(Images { content, large_bytes: 0, files })
}

/// Builds a root filesystem with busybox and a symlink for each applet.
fn busybox() -> io::Result<Vec<u8>> {
    let dir = tempfile::tempdir()?;
    let bin = dir.path().join("bin");
    fs::create_dir(&bin)?;
    fs::copy(BUSYBOX, bin.join("busybox"))
        .map_err(|error| io::Error::other(format!("failed to copy {BUSYBOX} (install busybox-static): {error}")))?;
    let names = Command::new(BUSYBOX).arg("--list").output()?.stdout;
    for name in String::from_utf8_lossy(&names).lines().filter(|name| *name != "busybox") {
        symlink("busybox", bin.join(name))?;
    }

    let mut archive = tar::Builder::new(Vec::new());
    archive.follow_symlinks(false);
    archive.append_dir_all(".", dir.path())?;
    archive.into_inner()
}

/// Archives the host files under `dir`, up to `LAYER_BYTES_MAX`.
fn archive_host_files(dir: &Path) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut pending = vec![dir.to_owned()];
    let mut length = 0;
    while let Some(dir) = pending.pop() {
        let entries = fs::read_dir(&dir)?.map(|entry| entry.map(|entry| entry.path()));
        let mut entries = entries.collect::<io::Result<Vec<PathBuf>>>()?;
        entries.sort_unstable();

        for path in entries {
            let metadata = fs::symlink_metadata(&path)?;
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.is_file() && length + metadata.len() <= LAYER_BYTES_MAX {
                length += metadata.len();
                archive.append_file(path.strip_prefix("/").unwrap_or(&path), &mut File::open(&path)?)?;
            }
        }
    }

    archive.into_inner()
}
