//! `coracle migrations`.

mod list;
mod restore;

use clap::{Args, Subcommand};
use cli_base::{output::Format, values};
use rollout::migrations::deployed::Deployed;

pub use self::restore::RestoreError;
use crate::{ClientError, apps::Scope};

/// Subcommands of `coracle migrations`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Command {
    /// List an app's applied and pending migrations, and the copy of the database from before the last ones
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        app: Selection,
    },
    /// Return an app and its database to the state before its last migrations. The replaced database is kept
    Restore {
        /// Restore without confirmation
        #[arg(short, long)]
        yes: bool,
        /// How long to wait for the earlier revision to become ready
        #[arg(long, default_value_t = 300, value_name = "SECONDS")]
        timeout: u32,
        #[command(flatten)]
        app: Selection,
    },
}

/// Arguments that select an app, and the project file that has its migrations.
#[derive(Debug, Args)]
pub struct Selection {
    /// Name of the app. Defaults to the app of the current directory
    #[arg(value_name = "APP", value_parser = values::name)]
    name: Option<String>,
    /// Environment of coracle.toml that selects the app and its namespace
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let (Self::List { app: selection, .. } | Self::Restore { app: selection, .. }) = &self;
        let environment = selection.environment.as_deref();
        let (namespace, name) = selection.scope.resolve(selection.name.as_deref(), environment).await?;
        let app = Deployed::get(&selection.scope.cluster.client()?, &namespace, &name).await?;

        let result = match &self {
            Self::List { format, .. } => list::run(&app, environment, *format).await,
            Self::Restore { yes, timeout, .. } => restore::run(&app, *yes, *timeout).await,
        };
        app.catalog.close().await;
        result
    }
}
