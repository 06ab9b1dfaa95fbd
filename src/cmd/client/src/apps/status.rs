//! `coracle status`.

use apimachinery::duration;
use cli_base::output::{Format, print_json, print_line};
use component_base::{Clock, SystemClock, errors::printable};
use kube::Client;
use rollout::app::{
    App,
    health::State,
    status::{self, PodRow, Rollout, Status, Warning},
};
use serde_json::json;

use super::list;
use crate::{ClientError, dead_letters, events, files, table::print_table};

pub(super) async fn print(client: &Client, app: &App, format: Format) -> Result<(), ClientError> {
    let app_client = events::app_client(client.clone(), &app.namespace, &app.name);
    let layers = async { if app.data.keeps_files { files::list(&app_client).await } else { Ok(Vec::new()) } };
    let (status, layers) = tokio::join!(status::read(client, app), layers);
    let Status { routes, health, rollout, pods, warnings, data, .. } = status?;
    let is_failing = health.state == State::Failing;
    let layers = layers?;
    if format.is_json() {
        let mut status = list::to_json(app, &routes);
        status["revision"] = json!(rollout.newest);
        status["revisionFailing"] = json!(is_failing && rollout.newest.is_some());
        status["health"] = json!(health);
        status["earlierServingRevision"] = json!(rollout.earlier);
        status["data"] = json!(data);
        status["files"] = json!(layers);
        status["pods"] = json!(pods);
        status["warnings"] = json!(warnings);
        status["deadLetters"] = json!(dead_letters::count(client.clone(), &app.namespace, &app.name).await.ok());
        print_json(&status);
        return Ok(());
    }

    print_line(&format!("{}: {}", app.name, app.status));
    if health.state.is_broken() {
        print_line(&printable(&health.to_string()));
    }
    if is_failing && let Rollout { newest: Some(newest), earlier: Some(earlier) } = rollout {
        let logs = format!("coracle logs {} -n {}", app.name, app.namespace);
        print_line(&format!("Revision {newest} is failing, and revision {earlier} still serves; see `{logs}`"));
    }
    let files = files::describe(&app_client, &layers);
    for (label, values) in [("Image:", &app.images), ("URL:", &routes.urls(app)), ("Data:", &data), ("Files:", &files)]
    {
        values.iter().for_each(|value| print_line(&printable(&format!("{label:<7}{value}"))));
    }
    if !pods.is_empty() {
        print_line("");
        print_table(&["POD", "STATUS", "RESTARTS", "NODE", "REVISION"], pods.into_iter().map(pod_cells));
    }
    if !warnings.is_empty() {
        print_line("");
        print_table(&["WARNING", "AGE", "OBJECT", "MESSAGE"], warnings.into_iter().map(warning_cells));
    }

    // Last, so that an unavailable store delays nothing else.
    if let Some(letters) = dead_letters::summary(client, &app.namespace, &app.name).await {
        print_line(&format!("\n{letters}; see `coracle dead-letters list {} -n {}`", app.name, app.namespace));
    }
    Ok(())
}

fn pod_cells(pod: PodRow) -> [String; 5] {
    let revision = pod.revision.map(|revision| revision.to_string()).unwrap_or_default();
    [pod.name, pod.status, pod.restarts.to_string(), pod.node.unwrap_or_default(), revision]
}

fn warning_cells(warning: Warning) -> [String; 4] {
    // This host's clock may be behind that of the node.
    let seconds = warning.last_seen.map_or(0, |time| duration::whole_seconds(time, SystemClock.now()).max(0));
    [warning.reason, duration::human(seconds), warning.object, warning.message]
}
