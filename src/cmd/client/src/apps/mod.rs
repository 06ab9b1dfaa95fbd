//! The subcommands that operate apps. An app is a Deployment or a Job, whichever tool created it.

mod app;
pub mod data;
mod history;
mod list;
pub(crate) mod locate;
mod logs;
mod status;
pub(crate) mod update;
mod urls;
mod warnings;

use clap::{Args, Subcommand};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::Client;
use pod_annotations::{KEY_VALUE, key_value};
use serde::Deserialize;

pub use self::app::App;
use self::data::{Data, Location};
use crate::{
    CliError,
    cluster::ClusterOptions,
    dead_letters,
    output::{Format, print_hint, print_line, printable},
    project_file,
    prompt::confirm,
    run::Objects,
    secret,
    sql::Catalog,
    values,
};

/// Subcommands on apps.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Apps {
    /// List apps and their URLs
    List {
        /// List the apps of every namespace
        #[arg(short = 'A', long, conflicts_with = "namespace")]
        all_namespaces: bool,
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        scope: Scope,
    },
    /// Show an app's URLs, Pods, failed requests, warnings and dead letters, and where its data is
    Status {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Print the logs of all replicas of an app
    Logs(logs::Logs),
    /// Set the number of an app's replicas, and wait until they are ready
    Scale(update::Scale),
    /// Replace an app's Pods without downtime, and wait until the new ones are ready
    Restart(update::Update),
    /// List an app's revisions
    History(history::History),
    /// Return an app to an earlier revision, and wait until that is ready
    Rollback(update::Rollback),
    /// Delete an app that `coracle run` created. Its databases, key-value stores, dead letters and volumes are kept
    Delete {
        /// Delete the app of the current directory without confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
}

/// The reason that a command on an app failed.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// No Deployment or Job has the name.
    #[error("no app {name:?} in namespace {namespace}; see `coracle list --all-namespaces`")]
    NotFound { namespace: String, name: String },
    /// The command needs a Deployment.
    #[error("{0} is a Job, which has neither replicas nor revisions")]
    IsJob(String),
    /// A controller would undo the change.
    #[error("{name} is controlled by {owner}; change that instead")]
    Controlled { name: String, owner: String },
    /// The scale is outside the bounds of a HorizontalPodAutoscaler.
    #[error("an autoscaler keeps {name} at {min} to {max} replicas; change its bounds ([autoscaling] in coracle.toml)")]
    Autoscaled { name: String, min: i32, max: i32 },
    /// The app's other objects are unknown.
    #[error("{0} was not created by `coracle run`; delete it with the tool that created it")]
    Foreign(String),
    /// The user did not name the app, and did not confirm.
    #[error("nothing was changed; pass --yes or the app's name to delete {0} without a prompt")]
    NotConfirmed(String),
    /// The Deployment has one ReplicaSet.
    #[error("{0} has no earlier revision")]
    NoEarlierRevision(String),
    /// No ReplicaSet has or had the number.
    #[error("{name} has no revision {number}; see `coracle history {name}`")]
    NoRevision { name: String, number: u64 },
    /// A new template would not roll out.
    #[error("the rollouts of {0} are paused; resume them with `kubectl rollout resume deployment/{0}`")]
    Paused(String),
}

/// Options that select a namespace.
#[derive(Debug, Args)]
pub struct Scope {
    /// Namespace. Defaults to that of the app's coracle.toml, or of the kubeconfig's context
    #[arg(short, long, value_parser = values::namespace)]
    namespace: Option<String>,
    /// The cluster of the namespace.
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Arguments that select an app.
#[derive(Debug, Args)]
pub struct Target {
    /// Name of the app. Defaults to the app of the current directory
    #[arg(value_name = "APP", value_parser = values::name)]
    name: Option<String>,
    /// Environment of coracle.toml that selects the app and its namespace
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    pub(crate) scope: Scope,
}

impl Apps {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        match self {
            Self::List { all_namespaces, format, scope } => {
                let namespace = (!all_namespaces).then(|| scope.namespace());
                list::print(&scope.cluster.client()?, namespace.as_deref(), format).await
            }
            Self::Status { format, target } => {
                let (client, app) = target.get().await?;
                status::print(&client, &app, format).await
            }
            Self::Logs(command) => command.run().await,
            Self::Scale(command) => command.run().await,
            Self::Restart(command) => command.restart().await,
            Self::History(command) => command.run().await,
            Self::Rollback(command) => command.run().await,
            Self::Delete { yes, target } => target.delete(yes).await,
        }
    }
}

impl Scope {
    /// Returns the namespace of `--namespace`, or else that of the context.
    pub fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_else(|| self.cluster.default_namespace())
    }

    /// Returns the namespace and the name of an app. The name defaults to that of the current directory's app, whose
    /// namespace defaults to that of its project file.
    pub(crate) fn resolve(&self, name: Option<&str>, environment: Option<&str>) -> Result<(String, String), CliError> {
        let current = match (name, environment) {
            // An invalid project file is an error, because a guess could select an app of another namespace.
            (Some(name), None) if self.namespace.is_some() || !has_project_file() => {
                return Ok((self.namespace(), name.to_owned()));
            }
            _ => project_file::current_app(environment)?,
        };

        match (name.filter(|name| *name != current.name), environment) {
            (Some(other), None) => Ok((self.namespace(), other.to_owned())),
            (Some(other), Some(environment)) => Err(CliError::Usage(format!(
                "environment {environment} is the app {}, not {other}; omit the name",
                current.name
            ))),
            (None, _) => {
                let namespace = self.namespace.clone().or(current.namespace);
                Ok((namespace.unwrap_or_else(|| self.cluster.default_namespace()), current.name))
            }
        }
    }

    /// Like [`Self::resolve`], but returns only the name. [`Self::namespace`] then returns the app's namespace.
    pub(crate) fn select(&mut self, name: Option<&str>, environment: Option<&str>) -> Result<String, CliError> {
        let (namespace, name) = self.resolve(name, environment)?;
        self.namespace = Some(namespace);
        Ok(name)
    }
}

/// Whether the current directory belongs to a project that has a project file.
pub(crate) fn has_project_file() -> bool {
    project_file::current_project().is_ok_and(|dir| dir.join(project_file::FILE_NAME).exists())
}

impl Target {
    /// Returns the namespace and the name of the app.
    pub(crate) fn resolve(&self) -> Result<(String, String), CliError> {
        self.scope.resolve(self.name.as_deref(), self.environment.as_deref())
    }

    async fn get(&self) -> Result<(Client, App), CliError> {
        let (namespace, name) = self.resolve()?;
        let client = self.scope.cluster.client()?;
        let app = App::get(&client, &namespace, &name).await?;
        Ok((client, app))
    }

    async fn delete(self, is_confirmed: bool) -> Result<(), CliError> {
        let (namespace, name) = self.resolve()?;
        if self.name.is_none() && !is_confirmed && !confirm(&format!("Delete app {name} in namespace {namespace}?")) {
            return Err(AppError::NotConfirmed(name).into());
        }

        let client = self.scope.cluster.client()?;
        let objects = Objects::new(client.clone(), &namespace, &name);
        let template =
            objects.read().await?.template().and_then(|template| PodTemplateSpec::deserialize(template).ok());
        if !objects.delete().await? {
            self.get().await?;
            return Err(AppError::Foreign(name).into());
        }
        print_line(&format!("deleted {name}"));
        if let Some(template) = template {
            let letters = dead_letters::summary(&client, &namespace, &name).await;
            let databases = Catalog::new(client.clone(), namespace.clone()).labels(&name).await.unwrap_or_default();
            let databases: Vec<String> = databases.into_keys().collect();
            print_remaining_data(&Data::of(&template, &name), &databases, letters, &name, &namespace);
        }

        let secrets = secret::names(&client, &namespace, &name).await.unwrap_or_default().join(" ");
        if !secrets.is_empty() {
            let object = secret::object_name(&name);
            print_hint(&format!("The app's secrets stay in the Secret {object}. To delete them:"));
            print_hint(&printable(&format!("  coracle secret delete {secrets} --app {name} -n {namespace}")));
        }
        Ok(())
    }
}

fn print_remaining_data(data: &Data, databases: &[String], dead_letters: Option<String>, name: &str, namespace: &str) {
    let print_list = |heading: &str, lines: Vec<String>| {
        if !lines.is_empty() {
            print_hint(heading);
            lines.iter().for_each(|line| print_hint(&printable(&format!("  {line}"))));
        }
    };

    let mut locations = data.describe();
    let mut commands = data.delete_commands(name, namespace, databases);
    if let Some(letters) = dead_letters {
        locations.push(format!("{letters}, which a new app of the same name would get"));
        commands.push(format!("coracle dead-letters purge {name} -n {namespace}"));
    }

    print_list("Any data of the app stays:", locations);
    if data.key_value == Location::NamespaceStore {
        let option = format!("--annotation {KEY_VALUE}={}", key_value::Scope::Namespace);
        print_hint(&format!("A new Spin application uses the shared store only with {option}"));
    }
    print_list("To delete the app's own data:", commands);
}
