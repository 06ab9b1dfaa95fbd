//! Where a node gets its images: archives, mirrors and credential providers.

mod archives;
mod compilation;
pub mod registries;
mod signatures;

use serde_json::{Value, json};

use crate::{cluster::Cluster, registry::digest};

/// A module that exports an empty `_start`.
const EMPTY_COMMAND: &[u8] =
    b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x07\x0a\x01\x06_start\0\0\x0a\x04\x01\x02\0\x0b";

/// A Wasm image whose command exits successfully.
struct Image {
    manifest: Vec<u8>,
    blobs: [Vec<u8>; 2],
}

impl Image {
    /// `name` makes the manifest unique.
    fn new(name: &str) -> Self {
        let config = json!({"architecture": "wasm", "os": "wasip1", "author": name}).to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST,
            "config": descriptor("application/vnd.wasm.config.v0+json", &config),
            "layers": [descriptor("application/wasm", EMPTY_COMMAND)],
        });
        Self { manifest: manifest.to_string().into_bytes(), blobs: [config, EMPTY_COMMAND.to_vec()] }
    }

    /// Like [`Image::new`], but the module is in a file system layer, beside the file `unused`.
    fn with_files(name: &str) -> Self {
        let mut layer = tar::Builder::new(Vec::new());
        for (path, content) in [("app.wasm", EMPTY_COMMAND), ("unused", b"intact")] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o755);
            layer.append_data(&mut header, path, content).expect("append file");
        }
        let layer = layer.into_inner().expect("finish layer");

        let config =
            json!({"architecture": "wasm", "os": "wasip1", "author": name, "config": {"Entrypoint": ["/app.wasm"]}});
        let config = config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST,
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
            "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
        });
        Self { manifest: manifest.to_string().into_bytes(), blobs: [config, layer] }
    }

    fn id(&self) -> String {
        digest(&self.manifest)
    }
}

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

fn descriptor(media_type: &str, content: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": digest(content), "size": content.len()})
}

/// Creates a Pod that runs `image` once. Returns `pod/NAME`.
fn create_pod(cluster: &Cluster, name: &str, image: &str, policy: &str, secrets: &[&str]) -> String {
    let container = json!({"name": "c", "image": image, "imagePullPolicy": policy});
    let secrets: Value = secrets.iter().map(|name| json!({"name": name})).collect();
    let spec = json!({"restartPolicy": "Never", "imagePullSecrets": secrets, "containers": [container]});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    format!("pod/{name}")
}

/// Waits until `pod` has succeeded, and checks that it ran `image`.
#[track_caller]
fn assert_ran(cluster: &Cluster, pod: &str, image: &Image) {
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", pod);
    let id = cluster.field(pod, ".status.containerStatuses[0].imageID");
    assert!(id.ends_with(&image.id()), "{pod} ran {id}");
}
