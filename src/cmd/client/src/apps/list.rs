//! `coracle list`.

use cli_base::output::{Format, print_hint, print_json};
use kube::Client;
use rollout::app::{App, Routes};
use serde_json::{Value, json};

use crate::{ClientError, table::print_table};

pub(super) async fn print(client: &Client, namespace: Option<&str>, format: Format) -> Result<(), ClientError> {
    let (apps, routes) = tokio::try_join!(App::list(client, namespace), Routes::read(client, namespace))?;
    if format.is_json() {
        let apps: Vec<_> = apps.iter().map(|app| to_json(app, &routes)).collect();
        print_json(&json!({"apps": apps}));
        return Ok(());
    }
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

/// Returns the fields that the JSON of `list` and `status` has in common. Scripts depend on their names.
pub(super) fn to_json(app: &App, routes: &Routes) -> Value {
    json!({
        "name": app.name,
        "namespace": app.namespace,
        "kind": app.kind,
        "status": app.status,
        "replicas": app.replicas.map(|replicas| replicas.desired),
        "readyReplicas": app.replicas.map(|replicas| replicas.ready),
        "images": app.images,
        "urls": routes.urls(app),
    })
}
