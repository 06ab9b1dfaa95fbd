//! Selects the `APP` in the name `APP/LABEL` of the database that a command works on.

use std::fmt::Display;

use api_client::RequestError;
use cli_base::CliError;
use component_base::errors::printable;
use kube::Client;
use pod_annotations::{SQLITE, placement::Placement};
use project::file::ProjectFile;
use rollout::app::{App, data::Location, locate};

use crate::ClientError;

/// The prefix of an argument that is the name of replicated databases, and not of an app. The annotation has the same form.
pub const PREFIX: &str = "cluster:";

/// The arguments that select a database.
pub struct Selection<'a> {
    pub namespace: &'a str,
    pub app: &'a str,
    pub environment: Option<&'a str>,
    pub label: &'a str,
}

/// Returns the name under which the app has, or will have, its replicated database.
///
/// # Errors
/// Fails if the app keeps that database elsewhere, or cannot be read.
pub async fn find(client: &Client, selection: &Selection<'_>) -> Result<String, ClientError> {
    let Selection { namespace, app, environment, label } = *selection;
    let location = async { locate::database(client, &App::get(client, namespace, app).await?, label).await };
    match location.await {
        Ok(Some(Location::Replicated(owner) | Location::ReplicatedBlobs(owner))) => Ok(owner),
        Ok(Some(location)) => Err(unreachable(app, location)),
        Ok(None) => Err(unreachable(app, "its container")),
        Err(rollout::Error::NotFound { .. }) => planned(app, environment),
        // Access to a namespace's data needs no access to its objects.
        Err(rollout::Error::Request(RequestError::Rejected(reason))) => {
            let fix = format!("for the replicated databases under that name, pass {PREFIX}{app} as the app");
            Err(CliError::Usage(printable(&format!("failed to find the database of {app}: {reason}; {fix}"))).into())
        }
        Err(error) => Err(error.into()),
    }
}

/// Follows the project file of an app that is not deployed, as for an import before the first deployment.
fn planned(app: &str, environment: Option<&str>) -> Result<String, ClientError> {
    let Some(file) = ProjectFile::of_app(app, environment)? else { return Ok(app.to_owned()) };
    file.check_inherited_database()?;

    match Placement::parse(file.settings.annotation(SQLITE.key)) {
        Placement::Replicated(owner) => Ok(owner.unwrap_or(app).to_owned()),
        Placement::Temporary => Err(unreachable(app, "its container")),
        Placement::Other(dir) => Err(unreachable(app, Location::Directory(dir.to_owned()))),
    }
}

fn unreachable(app: &str, location: impl Display) -> ClientError {
    CliError::Usage(printable(&format!(
        "the database of {app} is in {location}, which this command cannot reach; for the replicated databases under that \
         name, pass {PREFIX}{app} as the app"
    ))).into()
}
