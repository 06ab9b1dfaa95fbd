//! Volumes that nodes make by themselves, a folder for each claim: what scheduler, controllers and kubelets call them.

/// Who makes them, as storage classes and volumes have it.
pub const PROVISIONER: &str = "coracle.dev/local";
/// The annotation of a node that makes them: the folder in which they are.
pub const FOLDER: &str = "coracle.dev/local-volumes";
/// The annotation of such a volume that names its node.
pub const NODE: &str = "coracle.dev/node";
/// The annotation of every volume that was not made by hand: who made it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Where a node's kubelet is told to remove one, whose name follows.
pub const PATH: &str = "/localVolumes";
