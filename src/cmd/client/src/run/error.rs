//! The errors of `coracle run`, apart from those of build tools.

use std::path::PathBuf;

use super::project;

/// The reason that an app did not run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The directory has no file that identifies a kind of project.
    #[error(
        "{0} contains none of {files}; name a .wasm file, or create a project with `coracle new`",
        files = project::marker_files().join(", ")
    )]
    UnknownProject(PathBuf),
    /// The Spin manifest is invalid.
    #[error("{path}: {source}")]
    SpinManifest { path: PathBuf, source: Box<spin_app::AppError> },
    /// The binary has no export that the runtime can call.
    #[error("failed to run {0}: it exports neither an HTTP handler nor a command; see `coracle image inspect`")]
    NoEntryPoint(PathBuf),
    /// Another tool created an object with the app's name.
    #[error(
        "{kind} {namespace}/{name} exists and was not created by `coracle run`; choose another --name or --namespace"
    )]
    ForeignObject { kind: String, namespace: String, name: String },
    /// The user declined the removals.
    #[error("nothing was changed; repeat the app's earlier options, or pass --yes")]
    Declined,
    /// A Pod cannot start, or a server exited. `description` is a verb phrase.
    #[error("{name} {description}")]
    RolloutFailed { name: String, description: String },
    /// The app was not ready within `--timeout`.
    #[error("{name} is not ready after {seconds} s; see `coracle status {name} -n {namespace}`, or raise --timeout")]
    RolloutTimeout { namespace: String, name: String, seconds: u32 },
    /// Another program listens on the node port. The text is the node's.
    #[error("{0} (--node-port)")]
    NodePortConflict(String),
    /// The Ingress of `--host` is not served. `cause` is its latest Warning Event, if it has one.
    #[error("Ingress {namespace}/{name} has no address: {cause}")]
    IngressNotServed { namespace: String, name: String, cause: String },
}
