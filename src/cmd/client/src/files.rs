//! `coracle files`, and the offer to keep the files that stop another command.

use std::time::Duration;

use clap::{Args, Subcommand};
use cli_base::{
    CliError,
    output::{Format, print_hint, print_json, print_line},
};
use component_base::errors::printable;
use project::file::{FILE_NAME, root_volume};
use rollout::{
    AppClient,
    written_files::{self, FilesError, Layer, current_template},
};
use serde_json::json;

use crate::{ClientError, apps::Target, events::until_interrupted, prompt::confirm_at_terminal};

/// Subcommands on the files that an app has written outside its volumes.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the files, with their Pods and nodes
    List(List),
    /// Move the files into a volume, which then keeps all that the app writes. The app stops for a moment
    Keep(Keep),
    /// Delete the files, and restart the containers that use them
    Drop(Delete),
}

/// Arguments of `coracle files list`.
#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle files keep`.
#[derive(Debug, Args)]
pub struct Keep {
    /// If several Pods have a version of a file, take the files of this one. The others stay on their nodes
    #[arg(long)]
    pod: Option<String>,
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle files drop`.
#[derive(Debug, Args)]
pub struct Delete {
    /// Delete only the files of this Pod
    #[arg(long)]
    pod: Option<String>,
    /// Delete them without confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::List(command) => command.run().await,
            Self::Keep(Keep { pod, timeout, target }) => {
                let app = target.connect().await?;
                let timeout = Duration::from_secs(timeout.into());
                if current_template(&app).await?.is_none() && list(&app).await?.is_empty() {
                    return Err(rollout::Error::NotFound { namespace: app.namespace, name: app.name }.into());
                }
                keep(&app, pod.as_deref(), timeout).await
            }
            Self::Drop(command) => command.run().await,
        }
    }
}

impl List {
    async fn run(self) -> Result<(), ClientError> {
        let app = self.target.connect().await?;
        let layers = list(&app).await?;
        if self.format.is_json() {
            print_json(&json!(layers));
            return Ok(());
        }

        if layers.is_empty() {
            print_hint(&format!("{} has no files outside its volumes", app.name));
        }
        for layer in &layers {
            print_line(&printable(&format!("Files {}, in {}:", origin(layer), layer.host_path)));
            layer.paths.iter().for_each(|path| print_line(&format!("  {}", path.escape_debug())));
            if layer.files > layer.paths.len() as u64 {
                print_line(&format!("  and {} more", layer.files - layer.paths.len() as u64));
            }
        }
        Ok(())
    }
}

impl Delete {
    async fn run(self) -> Result<(), ClientError> {
        let app = self.target.connect().await?;
        let template = current_template(&app).await?;
        let mut layers = written_files::list(&app, template.as_ref()).await?;
        layers.retain(|layer| self.pod.as_ref().is_none_or(|pod| *pod == layer.pod));
        if layers.is_empty() {
            print_hint(&format!("{} has no such files", app.name));
            return Ok(());
        }

        let files = written_files::summary(&layers);
        if !self.yes && !confirm_at_terminal(format!("Delete {files}?")).await {
            return Err(CliError::Usage(format!("nothing was deleted; to delete {files}, pass --yes")).into());
        }
        written_files::drop_layers(&app, template.as_ref(), self.pod.as_deref()).await?;
        print_line(&format!("Deleted {files}"));
        Ok(())
    }
}

/// Runs `change`. If the app's files stop it, a user at a terminal can keep them, and `change` then runs again.
pub(crate) async fn with_offer<T>(
    app: &AppClient,
    timeout: Duration,
    mut change: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let result = change().await;
    let Err(ClientError::Rollout(rollout::Error::Files(FilesError::Unkept { name, files, .. }))) = &result else {
        return result;
    };

    let question = format!(
        "{name} has written files that are in no volume: {files}\n\
         With a volume, it runs on one node, and stops for a moment at each deployment. Move the files into one?"
    );
    if !confirm_at_terminal(question).await {
        return result;
    }
    keep(app, None, timeout).await?;
    change().await
}

/// Returns the lines of `coracle status` about the files.
pub(crate) fn describe(app: &AppClient, layers: &[Layer]) -> Vec<String> {
    let line = |layer| format!("{} ({})", written_files::summary(std::slice::from_ref(layer)), origin(layer));
    let advice = format!("These are in no volume; see `coracle files keep {} -n {}`", app.name, app.namespace);
    layers.iter().map(line).chain((!layers.is_empty()).then_some(advice)).collect()
}

/// Lists the layers, without the temporary files of the deployed version.
pub(crate) async fn list(app: &AppClient) -> Result<Vec<Layer>, ClientError> {
    Ok(written_files::list(app, current_template(app).await?.as_ref()).await?)
}

async fn keep(app: &AppClient, pod: Option<&str>, timeout: Duration) -> Result<(), ClientError> {
    let claim = until_interrupted(app, written_files::keep(app, pod, timeout)).await?;
    print_hint(&format!("{} keeps its files in the volume {claim}", app.name));
    if root_volume::add(&app.name, &claim)? {
        print_hint(&format!("Added the volume to {FILE_NAME}"));
    }

    // Without a Pod, the files move when the next one starts.
    if current_template(app).await?.is_some() {
        for layer in list(app).await? {
            print_hint(&format!("The files {} are not in the volume; see `coracle files list`", origin(&layer)));
        }
    }
    Ok(())
}

fn origin(layer: &Layer) -> String {
    let state = if layer.is_in_use { "" } else { ", unused" };
    format!("from Pod {} on {}{state}", layer.pod, layer.node)
}
