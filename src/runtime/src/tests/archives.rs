//! Builds and imports test images.

use std::fs;

use sha2::{Digest, Sha256};

use super::*;

/// Imports a `FROM scratch` Wasm image with `files`, and returns its name.
pub async fn wasm_image(node: &Node, name: &str, files: &[(&str, &[u8])]) -> String {
    for (path, content) in files {
        let path = node.path(&format!("image-{name}/root/{path}"));
        fs::create_dir_all(path.parent().expect("a parent")).and_then(|()| fs::write(path, content)).expect("a file");
    }
    import_root(node, name, "wasi/wasm", serde_json::json!({})).await
}

/// Imports the node's directory `image-NAME/root`, in `docker save` format, with the given container defaults.
pub async fn import_root(node: &Node, name: &str, platform: &str, defaults: serde_json::Value) -> String {
    let dir = node.path(&format!("image-{name}"));
    let mut layer = tar::Builder::new(Vec::new());
    layer.follow_symlinks(false);
    layer.append_dir_all(".", dir.join("root")).expect("archived");

    let layer = layer.into_inner().expect("an archive");
    let (os, architecture) = platform.split_once('/').expect("OS/ARCHITECTURE");
    let config = serde_json::json!({
        "architecture": architecture, "os": os,
        "config": defaults,
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))]},
    });
    let manifest = serde_json::json!([{"Config": "config.json", "RepoTags": null, "Layers": ["layer.tar"]}]);
    let file = dir.join("image.tar");
    let mut archive = tar::Builder::new(fs::File::create(&file).expect("a file"));
    for (path, content) in [
        ("config.json", config.to_string().into_bytes()),
        ("manifest.json", manifest.to_string().into_bytes()),
        ("layer.tar", layer),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, content.as_slice()).expect("archived");
    }

    archive.finish().expect("an archive");
    let name = format!("test.local/{name}:v1");
    node.import(&file, &name).await.expect("import succeeds");
    name
}
