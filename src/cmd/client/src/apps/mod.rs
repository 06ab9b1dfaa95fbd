//! The subcommands that operate apps. An app is a Deployment or a Job, whichever tool created it.

mod app;
pub mod data;
mod logs;
mod report;
mod update;
mod urls;

use clap::{Args, Subcommand};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::Client;
use runtime_ipc::keyvalue;
use serde::Deserialize;

pub use self::app::App;
use self::data::{Data, Location};
use crate::{
    CliError,
    cluster::ClusterOptions,
    dead_letters,
    output::{print_hint, print_line, printable},
    run::Objects,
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
        scope: Scope,
    },
    /// Show an app's URLs, Pods, warnings and dead letters, and where its data is
    Status(Target),
    /// Print the logs of all replicas of an app
    Logs(logs::Logs),
    /// Set the number of an app's replicas, and wait until they are ready
    Scale(update::Scale),
    /// Return an app to its previous revision, and wait until that is ready
    Rollback(update::Update),
    /// Delete an app that `coracle run` created. Its databases, key-value stores, dead letters and volumes are kept
    Delete(Target),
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
    /// The app's other objects are unknown.
    #[error("{0} was not created by `coracle run`; delete it with the tool that created it")]
    Foreign(String),
    /// The Deployment has one ReplicaSet.
    #[error("{0} has no earlier revision")]
    NoEarlierRevision(String),
}

/// Options that select a namespace.
#[derive(Debug, Args)]
pub struct Scope {
    /// Namespace. Defaults to that of the kubeconfig's context
    #[arg(short, long, value_parser = values::namespace)]
    namespace: Option<String>,
    /// The cluster of the namespace.
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Arguments that select an app.
#[derive(Debug, Args)]
pub struct Target {
    /// Name of the app
    #[arg(value_parser = values::name)]
    name: String,
    #[command(flatten)]
    scope: Scope,
}

impl Apps {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        match self {
            Self::List { all_namespaces, scope } => {
                let namespace = (!all_namespaces).then(|| scope.namespace());
                report::list(&scope.cluster.client()?, namespace.as_deref()).await
            }
            Self::Status(target) => {
                let (client, app) = target.get().await?;
                report::status(&client, &app).await
            }
            Self::Logs(command) => command.run().await,
            Self::Scale(command) => command.run().await,
            Self::Rollback(command) => command.roll_back().await,
            Self::Delete(target) => target.delete().await,
        }
    }
}

impl Scope {
    /// Returns the namespace of `--namespace`, or else that of the context.
    pub fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_else(|| self.cluster.default_namespace())
    }
}

impl Target {
    async fn get(&self) -> Result<(Client, App), CliError> {
        let client = self.scope.cluster.client()?;
        let app = App::get(&client, &self.scope.namespace(), &self.name).await?;
        Ok((client, app))
    }

    async fn delete(self) -> Result<(), CliError> {
        let namespace = self.scope.namespace();
        let client = self.scope.cluster.client()?;
        let objects = Objects::new(client.clone(), &namespace, &self.name);
        let template =
            objects.read().await?.template().and_then(|template| PodTemplateSpec::deserialize(template).ok());
        if !objects.delete().await? {
            self.get().await?;
            return Err(AppError::Foreign(self.name).into());
        }
        print_line(&format!("deleted {}", self.name));
        if let Some(template) = template {
            let letters = dead_letters::summary(&client, &namespace, &self.name).await;
            print_remaining_data(&Data::of(&template, &self.name), letters, &self.name, &namespace);
        }
        Ok(())
    }
}

fn print_remaining_data(data: &Data, dead_letters: Option<String>, name: &str, namespace: &str) {
    let print_list = |heading: &str, lines: Vec<String>| {
        if !lines.is_empty() {
            print_hint(heading);
            lines.iter().for_each(|line| print_hint(&printable(&format!("  {line}"))));
        }
    };

    let mut locations = data.describe();
    let mut commands = data.delete_commands(name, namespace);
    if let Some(letters) = dead_letters {
        locations.push(format!("{letters}, which a new app of the same name would get"));
        commands.push(format!("coracle dead-letters purge {name} -n {namespace}"));
    }

    print_list("Any data of the app stays:", locations);
    if data.key_value == Location::NamespaceStore {
        let option = format!("--annotation {}={}", keyvalue::ANNOTATION, keyvalue::Scope::Namespace);
        print_hint(&format!("A new Spin application uses the shared store only with {option}"));
    }
    print_list("To delete the app's own data:", commands);
}
