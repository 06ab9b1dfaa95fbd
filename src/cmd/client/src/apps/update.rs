//! `coracle scale`, `coracle restart` and `coracle rollback`.

use std::time::Duration;

use clap::Args;
use cli_base::{
    CliError,
    output::{print_hint, print_line},
};
use component_base::errors::printable;
use kube::Client;
use rollout::{
    app::{App, Routes},
    update,
};

use super::Target;
use crate::{ClientError, events::until_interrupted, files, prompt::confirm_at_terminal};

/// Arguments of a command that changes a Deployment.
#[derive(Debug, Args)]
pub struct Update {
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle scale`.
#[derive(Debug, Args)]
pub struct Scale {
    #[command(flatten)]
    update: Update,
    /// Number of Pods. It is required, and may be the only argument
    replicas: Option<u16>,
}

/// Arguments of `coracle rollback`.
#[derive(Debug, Args)]
pub struct Rollback {
    /// Revision from `coracle history`. Defaults to the last one that has not failed and differs by more than a restart
    #[arg(long, value_name = "REVISION")]
    to: Option<u64>,
    /// Roll back without confirmation, even past a migration or a release command, or if that leaves data behind
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    update: Update,
}

impl Update {
    pub(super) async fn restart(self) -> Result<(), ClientError> {
        let app = self.target.connect().await?;
        let restart = async || until_interrupted(&app, update::restart(&app, self.timeout())).await;
        let restarted = files::with_offer(&app, self.timeout(), restart).await?;
        print_result(&app.client, &restarted).await;
        Ok(())
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }
}

impl Scale {
    pub(super) async fn run(mut self) -> Result<(), ClientError> {
        let replicas = self.replicas.or_else(|| self.update.target.name.take()?.parse().ok());
        let usage = || CliError::Usage("the number of Pods is missing, as in `coracle scale APP 3`".to_owned());
        let replicas = i32::from(replicas.ok_or_else(usage)?);

        let app = self.update.target.connect().await?;
        let scaled = until_interrupted(&app, update::scale(&app, self.update.timeout(), replicas)).await?;
        print_result(&app.client, &scaled).await;
        Ok(())
    }
}

impl Rollback {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let app = self.update.target.connect().await?;
        let timeout = self.update.timeout();
        let roll_back = async || {
            let confirm = async { self.yes || confirm_at_terminal(format!("Roll {} back anyway?", app.name)).await };
            until_interrupted(&app, update::roll_back(&app, timeout, self.to, confirm)).await
        };
        let restored = files::with_offer(&app, timeout, roll_back).await?;
        print_result(&app.client, &restored).await;
        Ok(())
    }
}

/// Prints the status and the URLs of an app that has been changed.
pub(crate) async fn print_result(client: &Client, app: &App) {
    print_line(&format!("{}: {}", app.name, app.status));
    // The change has been made, so the command must not fail.
    match Routes::read(client, Some(&app.namespace)).await {
        Ok(routes) => routes.urls(app).iter().for_each(|url| print_line(url)),
        Err(error) => print_hint(&printable(&format!("warning: failed to read the app's URLs: {error}"))),
    }
}
