//! The error of an operation on an app.

use api_client::RequestError;

use crate::{database::DatabaseError, migrations::MigrationsError, secret};

/// The reason that an app was not read or changed. Messages name the fix where there is one.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// An API request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The app's replicated database is unreadable.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The app's migrations are invalid, out of reach or still pending.
    #[error(transparent)]
    Migrations(#[from] MigrationsError),
    /// The app's files stop a change, or were not moved.
    #[error(transparent)]
    Files(#[from] crate::written_files::FilesError),
    /// A workload's label selector is invalid.
    #[error("invalid selector: {0}")]
    InvalidSelector(#[from] kube::core::ParseExpressionError),
    /// No workload has the name.
    #[error("no app {name:?} in namespace {namespace}; see `coracle list --all-namespaces`")]
    NotFound { namespace: String, name: String },
    /// The command needs a Deployment.
    #[error("{0} is a Job, which has neither replicas nor revisions")]
    IsJob(String),
    /// The same, for a StatefulSet or DaemonSet.
    #[error("{name} is a {kind}, and this command needs a Deployment; use kubectl")]
    NotDeployment { name: String, kind: &'static str },
    /// A controller would undo the change.
    #[error("{name} is controlled by {owner}; change that instead")]
    Controlled { name: String, owner: String },
    /// The scale is outside the bounds of a HorizontalPodAutoscaler.
    #[error("an autoscaler keeps {name} at {min} to {max} replicas; change its bounds ([autoscaling] in coracle.toml)")]
    Autoscaled { name: String, min: i32, max: i32 },
    /// The Deployment has one ReplicaSet.
    #[error("{0} has no earlier revision")]
    NoEarlierRevision(String),
    /// The default target of a rollback would be one whose guest has trapped, or that was rolled back.
    #[error(
        "the earlier revisions of {0} have failed; to return to one anyway, pass --to with its number in `coracle history {0}`"
    )]
    FaultyRevisions(String),
    /// No ReplicaSet has or had the number.
    #[error("{name} has no revision {number}; see `coracle history {name}`")]
    NoRevision { name: String, number: u64 },
    /// The user has not accepted the risks of a rollback.
    #[error("nothing was changed; to roll back anyway, pass --yes")]
    RollbackDeclined,
    /// The revision would be unreachable.
    #[error(
        "revision {number} needs a Service, which {name} has lost with `host_network`; deploy that version instead"
    )]
    NoService { name: String, number: u64 },
    /// A new template would not roll out.
    #[error("the rollouts of {0} are paused; resume them with `kubectl rollout resume deployment/{0}`")]
    Paused(String),
    /// Another tool created an object with the app's name.
    #[error(
        "{kind} {namespace}/{name} exists and was not created by `coracle run`; choose another --name or --namespace"
    )]
    ForeignObject { kind: String, namespace: String, name: String },
    /// The app's [owner](crate::Owner) is not the project that is about to change it.
    #[error(
        "the app {name} belongs to another project, {}; set another `name` in coracle.toml. If the project has moved, or is to \
         take over the app with its data and secrets, run `coracle deploy --yes`",
        component_base::errors::printable(.owner)
    )]
    OtherProject { name: String, owner: String },
    /// A Pod cannot start, or a server exited. `description` is a verb phrase.
    #[error("{name} {description}")]
    RolloutFailed { name: String, description: String },
    /// The app was not ready within `--timeout`.
    #[error("{name} is not ready after {seconds} s; see `coracle status {name} -n {namespace}`, or raise --timeout")]
    RolloutTimeout { namespace: String, name: String, seconds: u64 },
    /// Another command changed the Deployment's template, or deleted the Deployment.
    #[error("another command has changed or deleted {0} in the meantime, and its change stays; see `coracle history`")]
    Superseded(String),
    /// The annotation with the release command is no command line.
    #[error("invalid release command: {0}")]
    InvalidReleaseCommand(String),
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
    /// The Secret lacks the app's label.
    #[error("Secret {namespace}/{name} was not created by `coracle secret`; change it with the tool that created it")]
    ForeignSecret { namespace: String, name: String },
    /// The Deployment lacks the app's label.
    #[error("{0} was not created by `coracle run`, and does not read the Secret {secret}", secret = secret::object_name(.0))]
    SecretUnused(String),
    /// Required secrets are not set.
    #[error(
        "{app} requires secrets that are not set: {list}; set each with `coracle secret set NAME --app {app} -n \
         {namespace}`",
        list = .names.join(", ")
    )]
    MissingSecrets { namespace: String, app: String, names: Vec<String> },
    /// A deployment would hide secrets.
    #[error(
        "{list} would override a secret of the app; remove it from the flags or coracle.toml, or use `coracle secret \
         delete`",
        list = .0.join(", ")
    )]
    SecretsOverridden(Vec<String>),
}

impl Error {
    /// Whether a ConfigMap with migrations is missing, forbidden or invalid.
    pub(crate) fn is_unreadable_migration(&self) -> bool {
        matches!(self, Self::Request(RequestError::Rejected(_)) | Self::Migrations(_))
    }
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        Self::Request(error.into())
    }
}
