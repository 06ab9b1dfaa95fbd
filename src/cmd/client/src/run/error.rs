//! The errors of `coracle run`, apart from those of build tools.

use std::path::PathBuf;

use super::project;

/// The reason that an app did not run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The directory has no file that identifies a kind of project.
    #[error(
        "{0} contains none of {files}, {index}; name a .wasm file, or create a project with `coracle new`",
        files = project::marker_files().join(", "),
        index = project::INDEX_PAGE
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
    /// The source at this location connects to localhost, and nothing configures a new app otherwise.
    #[error(
        "{0} {warning}, and the app has no secret or variable that could name another; take the address from a secret, or pass \
         --yes if the app does not use that database",
        warning = crate::local_database::WARNING
    )]
    LocalDatabase(String),
    /// A Pod cannot start, or a server exited. `description` is a verb phrase.
    #[error("{name} {description}")]
    RolloutFailed { name: String, description: String },
    /// The app was not ready within `--timeout`.
    #[error("{name} is not ready after {seconds} s; see `coracle status {name} -n {namespace}`, or raise --timeout")]
    RolloutTimeout { namespace: String, name: String, seconds: u64 },
    /// Another command changed the Deployment's template, or deleted the Deployment.
    #[error("another command has changed or deleted {0} in the meantime, and its change stays; see `coracle history`")]
    Superseded(String),
    /// The release command did not succeed. `description` is a verb phrase.
    #[error("the release command of {name} {description}")]
    ReleaseFailed { name: String, description: String },
    /// The release command of another deployment has outlasted `--timeout`.
    #[error(
        "an earlier release command is still running; wait, or stop it with `kubectl delete job {job} -n {namespace}`"
    )]
    ReleaseRunning { namespace: String, job: String },
    /// Another Ingress has one of the app's host names.
    #[error(
        "host {host} is served by {owner}; remove it there first. An app's data and secrets belong to its \
         name, so a renamed app starts without them"
    )]
    HostInUse { host: String, owner: String },
    /// No node can run the image of the Linux target.
    #[error(
        "failed to deploy for the Linux target: no node of the cluster can run Linux containers, which need root on amd64 or \
         arm64. Start a cluster with `sudo coracle up`, or install Coracle as a service, and select it with --context"
    )]
    NoLinuxNode,
    /// Another program listens on the node port. The text is the node's.
    #[error("{0} (--node-port)")]
    NodePortConflict(String),
    /// The Ingress of `--host` is not served. `cause` is its latest Warning Event, if it has one.
    #[error(
        "Ingress {namespace}/{name} has no address: {cause}\n\
         Ingress options belong to the node's `coracle up` or `coracle agent`. For the local cluster, run \
         `coracle down`, and set them in the environment of the next run, such as CORACLE_INGRESS_HTTP_PORT=8000."
    )]
    IngressNotServed { namespace: String, name: String, cause: String },
}
