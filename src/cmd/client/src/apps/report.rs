//! `coracle list` and `coracle status`.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Event, Pod};
use kube::{Client, ResourceExt, api::ListParams};

use super::{
    app::{self, App},
    urls::Routes,
};
use crate::{
    CliError, brokers, dead_letters,
    output::{print_hint, print_line, printable},
    run::is_app_event,
    table::print_table,
};

pub(super) async fn list(client: &Client, namespace: Option<&str>) -> Result<(), CliError> {
    let (apps, routes) = tokio::try_join!(App::list(client, namespace), Routes::read(client, namespace))?;
    if apps.is_empty() {
        print_hint("No apps. Deploy one with `coracle run`");
        return Ok(());
    }

    let row = |app: App| {
        let urls = routes.urls(&app).join(" ");
        [app.name, app.namespace, app.status, urls]
    };
    print_table(&["NAME", "NAMESPACE", "STATUS", "URL"], apps.into_iter().map(row));
    Ok(())
}

pub(super) async fn status(client: &Client, app: &App) -> Result<(), CliError> {
    let namespace = Some(app.namespace.as_str());
    let urls = Routes::read(client, namespace).await?.urls(app);
    let pods: Vec<Pod> = app::list(client, namespace, &ListParams::default().labels_from(&app.selector()?)).await?;
    let events: Vec<Event> = app::list(client, namespace, &ListParams::default().fields("type=Warning")).await?;

    print_line(&format!("{}: {}", app.name, app.status));
    for (label, values) in [("Image:", &app.images), ("URL:", &urls), ("Data:", &app.data.describe())] {
        values.iter().for_each(|value| print_line(&printable(&format!("{label:<7}{value}"))));
    }
    if !pods.is_empty() {
        print_line("");
        print_table(&["POD", "STATUS", "RESTARTS", "NODE"], pods.iter().map(pod_row));
    }

    // Replicas have the same Events, which are printed once.
    let events = events.into_iter().filter(|event| is_app_event(event, &app.name, &pods));
    let events = events.filter(|event| !pods.iter().any(|pod| brokers::supersedes(pod, event)));
    let mut warnings: BTreeSet<_> = events.filter_map(|event| event.reason.zip(event.message)).collect();
    warnings.extend(pods.iter().filter_map(brokers::warning));
    if !warnings.is_empty() {
        print_line("");
        print_table(&["WARNING", "MESSAGE"], warnings.into_iter().map(<[String; 2]>::from));
    }

    // Last, so that an unavailable store delays nothing else.
    if let Some(letters) = dead_letters::summary(client, &app.namespace, &app.name).await {
        print_line(&format!("\n{letters}; see `coracle dead-letters list {} -n {}`", app.name, app.namespace));
    }
    Ok(())
}

fn pod_row(pod: &Pod) -> [String; 4] {
    let status = pod.status.clone().unwrap_or_default();
    let containers = status.container_statuses.unwrap_or_default();
    let unready = containers.iter().filter(|container| !container.ready).find_map(|container| {
        let state = container.state.clone()?;
        let reason = state.waiting.and_then(|state| state.reason).or_else(|| state.terminated?.reason);
        Some(reason.unwrap_or_else(|| "NotReady".to_owned()))
    });
    let terminating = pod.metadata.deletion_timestamp.as_ref().map(|_| "Terminating".to_owned());

    let mut state = terminating.or(status.reason).or(unready).or(status.phase).unwrap_or_default();
    if let Some((reason, _)) = brokers::warning(pod) {
        state = format!("{state} ({reason})");
    }

    let restarts: i64 = containers.iter().map(|container| i64::from(container.restart_count)).sum();
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
    [pod.name_any(), state, restarts.to_string(), node]
}
