//! The names by which the attach/detach controller, the kubelet and CSI sidecars refer to a volume.

use sha2::{Digest, Sha256};

/// The prefix of every [`unique_volume_name`].
pub const UNIQUE_NAME_PREFIX: &str = "kubernetes.io/csi/";

/// Returns a CSI volume's name in a Node's `volumesAttached` and `volumesInUse`.
pub fn unique_volume_name(driver: &str, handle: &str) -> String {
    format!("{UNIQUE_NAME_PREFIX}{driver}^{handle}")
}

/// Returns the name of the VolumeAttachment of a CSI volume on `node`.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", hex::encode(Sha256::digest(format!("{handle}{driver}{node}"))))
}
