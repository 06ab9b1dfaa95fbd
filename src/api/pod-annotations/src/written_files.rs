//! The names with which nodes keep the files that an app writes outside its volumes.

/// The Pod annotation with the name of the app, and of its container, whose files are kept.
pub const WRITTEN_FILES: &str = "coracle.dev/written-files";
/// The Pod annotation with the app's own temporary files. It has the syntax of a `.gitignore` in the container's root.
pub const TEMPORARY_FILES: &str = "coracle.dev/temporary-files";
/// The Pod annotation with the UID of its Namespace, which admission adds. A later Namespace with the same name must not get the files.
pub const NAMESPACE_UID: &str = "coracle.dev/namespace-uid";
/// The mount path of the volume that holds the container's writable layer.
pub const ROOT: &str = "/";
/// The subresource of a Deployment that lists the writable layers (`GET`), selects one for a volume (`POST`) or deletes them (`DELETE`).
/// It needs the permission for the Deployment itself, which need not exist.
pub const SUBRESOURCE: &str = "files";
/// The path of the kubelet's route behind [`SUBRESOURCE`].
pub const KUBELET_PATH: &str = "/writtenFiles";
/// The query parameter that selects one Pod's layer.
pub const POD_PARAMETER: &str = "pod";
/// The query parameter with the value of [`TEMPORARY_FILES`].
pub const TEMPORARY_PARAMETER: &str = "temporary";
