//! The subcommands that operate apps. An app is a Deployment, StatefulSet, DaemonSet or Job, whichever tool created it.

mod delete;
mod history;
mod list;
mod logs;
mod status;
pub(crate) mod update;

use clap::{Args, Subcommand};
use cli_base::{CliError, cluster::ClusterOptions, output::Format, values};
use kube::Client;
use project::file;
use rollout::{AppClient, Owner, app::App};

pub use self::delete::DeleteError;
use crate::{ClientError, events};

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
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::List { all_namespaces, format, mut scope } => {
                if !all_namespaces && scope.namespace.is_none() && has_project_file() {
                    scope.namespace = Some(scope.locate(None, None)?.0);
                }
                let namespace = (!all_namespaces).then(|| scope.namespace());
                list::print(&scope.cluster.client()?, namespace.as_deref(), format).await
            }
            Self::Status { format, target } => {
                let (namespace, name) = target.resolve().await?;
                let client = target.scope.cluster.client()?;
                let app = match App::get(&client, &namespace, &name).await {
                    Err(missing @ rollout::Error::NotFound { .. }) => {
                        App::get_of_kind(&client, "CronJob", &namespace, &name).await.map_err(|_| missing)?
                    }
                    result => result?,
                };
                status::print(&client, &app, format).await
            }
            Self::Logs(command) => command.run().await,
            Self::Scale(command) => command.run().await,
            Self::Restart(command) => command.restart().await,
            Self::History(command) => command.run().await,
            Self::Rollback(command) => command.run().await,
            Self::Delete { yes, target } => delete::run(&target, yes).await,
        }
    }
}

impl Scope {
    /// Returns the namespace of `--namespace`, or else that of the context.
    pub fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_else(|| self.cluster.default_namespace())
    }

    /// Like [`Self::locate`], and fails if the current directory's project has the app's name but does not own the app.
    pub(crate) async fn resolve(
        &self,
        name: Option<&str>,
        environment: Option<&str>,
    ) -> Result<(String, String), ClientError> {
        let (namespace, name) = self.locate(name, environment)?;
        if let Some(project) = current_owner(&name, environment).await {
            let app = events::app_client(self.cluster.client()?, &namespace, &name);
            project.check(&name, Owner::read(&app).await?)?;
        }
        Ok((namespace, name))
    }

    /// Returns the namespace and the name of an app. The name defaults to that of the current directory's app, whose
    /// namespace defaults to that of its project file.
    pub(crate) fn locate(
        &self,
        name: Option<&str>,
        environment: Option<&str>,
    ) -> Result<(String, String), ClientError> {
        self.locate_with(name, environment, || self.cluster.default_namespace())
    }

    /// Like [`Self::locate`], with `default_namespace` in place of the namespace of the context.
    pub(crate) fn locate_with(
        &self,
        name: Option<&str>,
        environment: Option<&str>,
        default_namespace: impl Fn() -> String,
    ) -> Result<(String, String), ClientError> {
        let namespace = || self.namespace.clone().unwrap_or_else(&default_namespace);
        let current = match (name, environment) {
            // An invalid project file is an error, because a guess could select an app of another namespace.
            (Some(name), None) if self.namespace.is_some() || !has_project_file() => {
                return Ok((namespace(), name.to_owned()));
            }
            _ => file::current_app(environment)?,
        };

        match (name.filter(|name| *name != current.name), environment) {
            (Some(other), None) => Ok((namespace(), other.to_owned())),
            (Some(other), Some(environment)) => Err(CliError::Usage(format!(
                "environment {environment} is the app {}, not {other}; omit the name",
                current.name
            ))
            .into()),
            (None, _) => {
                let namespace = self.namespace.clone().or(current.namespace);
                Ok((namespace.unwrap_or_else(&default_namespace), current.name))
            }
        }
    }

    /// Like [`Self::resolve`], but returns only the name. [`Self::namespace`] then returns the app's namespace.
    pub(crate) async fn select(
        &mut self,
        name: Option<&str>,
        environment: Option<&str>,
    ) -> Result<String, ClientError> {
        let (namespace, name) = self.resolve(name, environment).await?;
        self.namespace = Some(namespace);
        Ok(name)
    }
}

/// Identifies the current directory's project, if its app has the name `app`.
pub(crate) async fn current_owner(app: &str, environment: Option<&str>) -> Option<Owner> {
    file::current_app(environment).ok().filter(|current| current.name == app)?;
    Some(Owner::of(&file::current_project().ok()?).await)
}

/// Whether the current directory belongs to a project that has a project file.
pub(crate) fn has_project_file() -> bool {
    file::current_project().is_ok_and(|dir| dir.join(file::FILE_NAME).exists())
}

impl Target {
    /// Returns the namespace and the name of the app.
    pub(crate) async fn resolve(&self) -> Result<(String, String), ClientError> {
        self.scope.resolve(self.name.as_deref(), self.environment.as_deref()).await
    }

    /// Returns a handle to the app, which need not exist.
    pub(crate) async fn connect(&self) -> Result<AppClient, ClientError> {
        let (namespace, name) = self.resolve().await?;
        Ok(events::app_client(self.scope.cluster.client()?, &namespace, &name))
    }

    async fn get(&self) -> Result<(Client, App), ClientError> {
        let (namespace, name) = self.resolve().await?;
        let client = self.scope.cluster.client()?;
        let app = App::get(&client, &namespace, &name).await?;
        Ok((client, app))
    }
}
