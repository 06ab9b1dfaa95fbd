//! The subcommands of `coracle secret`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use cli_base::{
    CliError, local_cluster,
    output::{Format, print_hint, print_line},
};
use project::{file::ProjectFile, values};
use rollout::{
    AppClient, Owner,
    objects::Objects,
    secret::{
        self,
        store::{self, Changes, Store, Write},
    },
};
use serde_json::{Value, json};

use super::{
    SecretError, input,
    sites::{SiteSecrets, Sites},
};
use crate::{
    ClientError, Scope,
    apps::{current_owner, update::print_result},
    events, files,
    table::print_table,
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
    sites: Sites,
    #[command(flatten)]
    scope: Scope,
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::Set(command) => command.run().await,
            Self::List(command) => command.run().await,
            Self::Delete(command) => command.run().await,
        }
    }
}

impl Set {
    async fn run(self) -> Result<(), ClientError> {
        if !self.unexpected.is_empty() || self.name.as_ref().is_some_and(|name| name.contains('=')) {
            return Err(SecretError::ValueInArguments.into());
        }
        let environment = self.target.environment.as_deref();
        let (namespace, app) = self.target.scope.locate(self.target.app.as_deref(), environment)?;
        let cluster = &self.target.scope.cluster;
        let local = cluster.local_cluster()?;
        let changes = match &self.env_file {
            Some(path) => input::from_file(path)?,
            None => input::from_stdin(self.name.as_deref().unwrap_or_default())?,
        };

        if let Some(secrets) = self.target.at_sites().await? {
            return secrets.apply(&changes, self.restart.at_sites()?).await;
        }

        // A project that requires a secret needs this command before its first `coracle run`.
        if let Some(local) = local
            && local.start().await?
        {
            local_cluster::wait_for_node(&cluster.client()?).await?;
        }

        let client = events::app_client(cluster.client()?, &namespace, &app);
        let is_deployed = secret::deployed_template(&client).await?.is_some();
        if let Some(project) = current_owner(&app, environment).await {
            project.check(&app, Owner::read(&client).await?)?;
            // A deployed app that has no owner yet may be that of another project.
            if !is_deployed {
                Objects::new(&client).create_namespace().await?;
                project.claim(&client).await?;
            }
        }
        let write = apply(&client, &changes, &self.restart).await?;

        for name in changes.keys() {
            let outcome = if write.previous.contains_key(name) { "set" } else { "unchanged" };
            print_line(&format!("{name}: {outcome}"));
        }
        Ok(())
    }
}

impl List {
    async fn run(self) -> Result<(), ClientError> {
        if let Some(secrets) = self.target.at_sites().await? {
            return secrets.print(self.format).await;
        }

        let (namespace, app) = self.target.resolve().await?;
        let client = events::app_client(self.target.scope.cluster.client()?, &namespace, &app);
        let secret = Store(&client).get().await?.unwrap_or_default();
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
    async fn run(self) -> Result<(), ClientError> {
        self.names.iter().try_for_each(|name| input::check_name(name))?;
        let changes: Changes = self.names.iter().map(|name| (name.clone(), None)).collect();
        if let Some(secrets) = self.target.at_sites().await? {
            return secrets.apply(&changes, self.restart.at_sites()?).await;
        }

        let (namespace, app) = self.target.resolve().await?;
        let client = events::app_client(self.target.scope.cluster.client()?, &namespace, &app);

        let deployed = secret::deployed_template(&client).await?.map(|deployed| secret::required(&deployed, &app));
        let declared = self.target.required_by_project(&app);
        for (user, required) in [("coracle.toml", declared), ("the deployed version", deployed.unwrap_or_default())] {
            if let Some(name) = required.into_iter().find(|name| self.names.contains(name)) {
                return Err(SecretError::Required { user, name }.into());
            }
        }

        // After an interruption, the secrets are already absent.
        let secret = Store(&client).get().await?.unwrap_or_default();
        let present = store::names(&secret);
        if store::marker(&secret).is_none()
            && let Some(name) = self.names.iter().find(|name| !present.contains(name))
        {
            return Err(SecretError::NotFound { app: app.clone(), name: name.clone() }.into());
        }

        let write = apply(&client, &changes, &self.restart).await?;

        for name in changes.keys() {
            let outcome = if write.previous.contains_key(name) { "deleted" } else { "not set" };
            print_line(&format!("{name}: {outcome}"));
        }
        Ok(())
    }
}

impl Restart {
    /// Returns how long to wait for the sites.
    fn at_sites(&self) -> Result<Duration, CliError> {
        if self.skip_release_command {
            return Err(CliError::Usage(
                "--skip-release-command has no effect on sites, which always run it".to_owned(),
            ));
        }
        Ok(Duration::from_secs(self.timeout.into()))
    }
}

impl Target {
    /// Returns `None` unless sites are selected.
    async fn at_sites(&self) -> Result<Option<SiteSecrets>, ClientError> {
        if !self.sites.is_given() {
            return Ok(None);
        }
        self.scope.cluster.reject_site()?;
        let client = self.scope.cluster.client()?;

        // As in `coracle deploy --channel`, the namespace of the user's context on the hub means nothing at a site.
        let (namespace, app) =
            self.scope.locate_with(self.app.as_deref(), self.environment.as_deref(), || "default".to_owned())?;
        Ok(Some(SiteSecrets { scopes: self.sites.scopes(&client).await?, client, namespace, app }))
    }

    async fn resolve(&self) -> Result<(String, String), ClientError> {
        self.scope.resolve(self.app.as_deref(), self.environment.as_deref()).await
    }

    /// Returns the secrets that the current directory's project file requires, if it describes this app.
    fn required_by_project(&self, app: &str) -> Vec<String> {
        let file = ProjectFile::of_app(app, self.environment.as_deref()).ok().flatten();
        let secrets = file.and_then(|file| file.settings.secrets);
        secrets.into_iter().flatten().map(|name| name.0).collect()
    }
}

/// Writes `changes`, and gives them to the app's Pods.
async fn apply(app: &AppClient, changes: &Changes, restart: &Restart) -> Result<Write, ClientError> {
    let restart = secret::Restart {
        timeout: Duration::from_secs(restart.timeout.into()),
        runs_release_command: !restart.skip_release_command,
    };
    files::with_offer(app, restart.timeout, async || apply_once(app, changes, restart).await).await
}

async fn apply_once(app: &AppClient, changes: &Changes, restart: secret::Restart) -> Result<Write, ClientError> {
    let write = Store(app).write(changes).await?;

    let result = events::until_interrupted(app, secret::roll_out(app, &write, changes, restart)).await;
    match &result {
        Ok(Some(restarted)) => print_result(&app.client, restarted).await,
        Err(ClientError::Cli(CliError::Exit(_))) => {
            print_hint("The secrets have changed. Repeat the command to finish the restart");
        }
        Err(ClientError::Rollout(rollout::Error::ReleaseFailed { .. })) => {
            print_hint("If the change keeps the app's database, you can pass --skip-release-command");
        }
        Ok(None) | Err(_) => {}
    }
    result.map(|_| write)
}
