//! Linux mount helpers shared by the kubelet, the image store and the runtimes.

pub mod detached_mount;
pub mod mounts;
pub mod propagation;
pub mod subpath;
