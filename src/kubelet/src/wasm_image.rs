//! Improves the error when a Linux container runtime is given a WebAssembly image. Such runtimes only report a missing
//! command or unsupported layers.

use cri::v1;
use serde_json::Value;

/// Returns `cause`, prefixed with an explanation if `image` is a WebAssembly image.
pub async fn explain(cri: &cri::Clients, image: &str, cause: String) -> String {
    let image_spec = Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() });
    let request = v1::ImageStatusRequest { image: image_spec, verbose: true };
    let Ok(response) = cri.images.clone().image_status(request).await else { return cause };
    match response.into_inner().info.get("info") {
        Some(info) if is_wasm(info) => {
            format!("the image is a WebAssembly module, which this node's container runtime cannot run: {cause}")
        }
        _ => cause,
    }
}

/// Checks the image configuration that containerd and CRI-O report. Coracle's runtime runs both kinds of image and
/// reports a different format.
fn is_wasm(info: &str) -> bool {
    let info: Value = serde_json::from_str(info).unwrap_or_default();
    info.pointer("/imageSpec/architecture").and_then(Value::as_str).is_some_and(|name| name.starts_with("wasm"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wasm_architecture_is_detected_from_image_config() {
        assert!(is_wasm(r#"{"chainID": "", "imageSpec": {"architecture": "wasm", "os": "wasip1"}}"#));
        assert!(!is_wasm(r#"{"imageSpec": {"architecture": "amd64", "os": "linux"}}"#));
        assert!(!is_wasm("nonsense"));
    }
}
