//! `coracle secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use component_base::errors::error_chain;
use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};
use kube::Api;
use serde_json::{Value, json};

use super::{
    SecretError, input,
    store::{self, Changes, Store, Write},
    template,
};
use crate::{
    CliError, Scope,
    apps::update,
    local_cluster,
    output::{Format, print_hint, print_line, printable},
    project_file::ProjectFile,
    run::{APP_LABEL, RunError},
    table::print_table,
    values,
};

/// Subcommands of `coracle secret`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set a secret from a prompt or standard input, or several from a file, and replace the app's Pods
    Set(Set),
    /// List the names of an app's secrets
    List(List),
    /// Delete secrets, and replace the app's Pods
    Delete(Delete),
}

/// Arguments of `coracle secret set`.
#[derive(Debug, Args)]
pub struct Set {
    /// Name of the secret, which is also that of its environment variable and of its file in /etc/secrets
    #[arg(required_unless_present = "env_file")]
    name: Option<String>,
    /// Takes a misplaced value, which clap's own error would print.
    #[arg(hide = true, allow_hyphen_values = true)]
    unexpected: Vec<String>,
    /// Set the variables of a .env file, except for empty ones
    #[arg(long, value_name = "FILE", conflicts_with = "name")]
    env_file: Option<PathBuf>,
    #[command(flatten)]
    restart: Restart,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle secret list`.
#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle secret delete`.
#[derive(Debug, Args)]
pub struct Delete {
    /// Names of the secrets
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    restart: Restart,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
struct Restart {
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    /// Do not run the app's release command with the new secrets. Only for a change that keeps its database
    #[arg(long)]
    skip_release_command: bool,
}

#[derive(Debug, Args)]
struct Target {
    /// Name of the app. Defaults to the app of the current directory
    #[arg(long, value_name = "APP", value_parser = values::app_name)]
    app: Option<String>,
    /// Environment of coracle.toml that selects the app and its namespace
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        match self {
            Self::Set(command) => command.run().await,
            Self::List(command) => command.run().await,
            Self::Delete(command) => command.run().await,
        }
    }
}

impl Set {
    async fn run(self) -> Result<(), CliError> {
        if !self.unexpected.is_empty() || self.name.as_ref().is_some_and(|name| name.contains('=')) {
            return Err(SecretError::ValueInArguments.into());
        }
        let (namespace, app) = self.target.resolve()?;
        let cluster = &self.target.scope.cluster;
        let local = cluster.local_cluster()?;
        let changes = match &self.env_file {
            Some(path) => input::from_file(path)?,
            None => input::from_stdin(self.name.as_deref().unwrap_or_default())?,
        };

        // A project that requires a secret needs this command before its first `coracle run`.
        if let Some(local) = local
            && local.start().await?
        {
            local_cluster::wait_for_node(&cluster.client()?).await?;
        }

        let store = Store { client: &cluster.client()?, namespace: &namespace, app: &app };
        deployed_template(&store).await?;
        let write = store.write(&changes).await?;
        roll_out(&store, &write, &changes, &self.restart).await?;

        for name in changes.keys() {
            let outcome = if write.previous.contains_key(name) { "set" } else { "unchanged" };
            print_line(&format!("{name}: {outcome}"));
        }
        Ok(())
    }
}

impl List {
    async fn run(self) -> Result<(), CliError> {
        let (namespace, app) = self.target.resolve()?;
        let store = Store { client: &self.target.scope.cluster.client()?, namespace: &namespace, app: &app };
        let secret = store.get().await?.unwrap_or_default();
        let names = store::names(&secret);

        if self.format.is_json() {
            print_line(&format!("{:#}", names.iter().map(|name| json!({"name": name})).collect::<Value>()));
        } else if names.is_empty() {
            print_hint(&format!("{app} has no secrets in namespace {namespace}"));
        } else {
            print_table(&["NAME"], names.into_iter().map(|name| [name]));
        }
        if store::marker(&secret).is_some() {
            print_hint("warning: the Pods may have older values; repeat the last `coracle secret` command");
        }
        Ok(())
    }
}

impl Delete {
    async fn run(self) -> Result<(), CliError> {
        self.names.iter().try_for_each(|name| input::check_name(name))?;
        let (namespace, app) = self.target.resolve()?;
        let store = Store { client: &self.target.scope.cluster.client()?, namespace: &namespace, app: &app };

        let deployed = deployed_template(&store).await?.map(|deployed| template::required(&deployed, &app));
        let declared = self.target.required_by_project(&app);
        for (user, required) in [("coracle.toml", declared), ("the deployed version", deployed.unwrap_or_default())] {
            if let Some(name) = required.into_iter().find(|name| self.names.contains(name)) {
                return Err(SecretError::Required { user, name }.into());
            }
        }

        // After an interruption, the secrets are already absent.
        let secret = store.get().await?.unwrap_or_default();
        let present = store::names(&secret);
        if store::marker(&secret).is_none()
            && let Some(name) = self.names.iter().find(|name| !present.contains(name))
        {
            return Err(SecretError::NotFound { app: app.clone(), name: name.clone() }.into());
        }

        let changes: Changes = self.names.iter().map(|name| (name.clone(), None)).collect();
        let write = store.write(&changes).await?;
        roll_out(&store, &write, &changes, &self.restart).await?;

        for name in changes.keys() {
            let outcome = if write.previous.contains_key(name) { "deleted" } else { "not set" };
            print_line(&format!("{name}: {outcome}"));
        }
        Ok(())
    }
}

impl Target {
    fn resolve(&self) -> Result<(String, String), CliError> {
        self.scope.resolve(self.app.as_deref(), self.environment.as_deref())
    }

    /// Returns the secrets that the current directory's project file requires, if it describes this app.
    fn required_by_project(&self, app: &str) -> Vec<String> {
        let file = ProjectFile::of_app(app, self.environment.as_deref()).ok().flatten();
        let secrets = file.and_then(|file| file.settings.secrets);
        secrets.into_iter().flatten().map(|name| name.0).collect()
    }
}

/// Returns the Pod template of the app's Deployment.
///
/// # Errors
/// Fails if another tool created the Deployment, and it does not read the Secret.
async fn deployed_template(store: &Store<'_>) -> Result<Option<PodTemplateSpec>, CliError> {
    let api = Api::<Deployment>::namespaced(store.client.clone(), store.namespace);
    let Some(Deployment { metadata, spec, .. }) = api.get_opt(store.app).await? else { return Ok(None) };

    let deployed = spec.unwrap_or_default().template;
    let is_app = metadata.labels.is_some_and(|labels| labels.contains_key(APP_LABEL));
    if !is_app && !template::is_attached(&deployed, store.app) {
        return Err(SecretError::ForeignApp(store.app.to_owned()).into());
    }
    Ok(Some(deployed))
}

/// Runs the release command and replaces the Pods, unless they have the values of `write`. If that fails, it undoes the write.
async fn roll_out(store: &Store<'_>, write: &Write, changes: &Changes, restart: &Restart) -> Result<(), CliError> {
    let Store { client, namespace, app } = *store;
    // Read after the write, so that a Deployment that is not found here starts with the new values.
    let Some(deployed) = deployed_template(store).await? else {
        print_hint(&format!("The next deployment of {app} in namespace {namespace} gets its secrets"));
        return store.finish(write).await;
    };

    let overrides = template::overrides(&deployed, app, &write.names);
    if !write.is_pending() && overrides.is_empty() && template::is_attached(&deployed, app) {
        return Ok(());
    }

    print_hint(&format!("Restarting {app}"));
    let change = |new: &mut PodTemplateSpec| {
        template::attach_to_template(new, app);
        template::remove_overrides(new, app, &write.names);
    };
    let runs_release_command = !restart.skip_release_command;
    let mut is_undone = false;
    let error = loop {
        // Restoring the template may start Pods, which must get the previous values.
        let before_undo = async {
            undo(store, write, changes).await;
            is_undone = true;
        };
        let result =
            update::roll(client, namespace, app, restart.timeout, runs_release_command, change, before_undo).await;
        match result {
            Err(error) if is_undone => return Err(error),
            Ok(()) => {
                overrides.iter().for_each(|name| warn_of_replacement(name));
                return store.finish(write).await;
            }
            // The other command's Pods may have started before the write. The next attempt waits for them first.
            Err(CliError::Run(RunError::Superseded(_))) => {}
            // After Ctrl-C the rollout continues, so it needs the new values.
            Err(error @ CliError::Exit(_)) => {
                print_hint("The secrets have changed. Repeat the command to finish the restart");
                return Err(error);
            }
            Err(error @ CliError::Run(RunError::ReleaseFailed { .. })) => {
                print_hint("If the change keeps the app's database, you can pass --skip-release-command");
                break error;
            }
            Err(error) => break error,
        }
    };

    undo(store, write, changes).await;
    Err(error)
}

async fn undo(store: &Store<'_>, write: &Write, changes: &Changes) {
    if write.previous.is_empty() {
        print_hint("The stored secrets have not changed, but the Pods may have older values");
    } else if let Err(error) = store.restore(write, changes).await {
        print_hint(&format!("warning: failed to restore the previous secrets: {}", error_chain(&error)));
    } else {
        print_hint("Restored the previous secrets");
    }
}

fn warn_of_replacement(variable: &str) {
    let warning = format!("warning: a secret replaces the variable {variable}; remove it from flags and coracle.toml");
    print_hint(&printable(&warning));
}
