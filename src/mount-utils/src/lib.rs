//! Linux mount helpers shared by the kubelet, the image store and the runtimes.

pub mod mounts;
pub mod trees;
pub mod volumes;
