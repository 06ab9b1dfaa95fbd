//! Selects the `APP` in the name `APP/LABEL` of the database that a command works on.

use std::fmt::Display;

use api_client::RequestError;
use cli_base::{CliError, output::print_hint};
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
/// Fails if the app keeps that database elsewhere.
pub async fn find(client: &Client, selection: &Selection<'_>) -> Result<String, ClientError> {
    let Selection { namespace, app, environment, label } = *selection;
    let location = async { locate::database(client, &App::get(client, namespace, app).await?, label).await };
    let caveat = match location.await {
        Ok(Some(Location::Replicated(owner) | Location::ReplicatedBlobs(owner))) => return Ok(owner),
        Ok(Some(location)) => return Err(unreachable(app, location)),
        Err(rollout::Error::NotFound { .. }) => return planned(app, environment),
        // Other workloads may have databases under its name.
        Ok(None) => "uses no replicated databases".to_owned(),
        // Access to a namespace's data needs no access to its objects.
        Err(rollout::Error::Request(RequestError::Rejected(reason))) => {
            format!("may use other databases, since it cannot be read ({reason})")
        }
        Err(error) => return Err(error.into()),
    };
    print_hint(&printable(&format!("warning: {app} {caveat}; using those under its name")));
    Ok(app.to_owned())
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
