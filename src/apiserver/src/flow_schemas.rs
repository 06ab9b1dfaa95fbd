//! Maintains the `Dangling` condition of FlowSchemas (`MISSINGPL` in `kubectl get flowschemas`).

use std::sync::Arc;

use futures::future::join_all;

use crate::{cacher::Scope, conditions::update_condition, core::Core, keys};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMAS: &str = "flowschemas";

/// Reconciles the condition whenever a FlowSchema or PriorityLevelConfiguration changes.
pub async fn run(core: Arc<Core>) {
    let cache = |resource: &str| core.cacher.resource(GROUP, resource);
    let (Some(schemas), Some(levels)) = (cache(SCHEMAS), cache("prioritylevelconfigurations")) else { return };
    let (mut schema_changes, mut level_changes) = (schemas.snapshot(&Scope::All).1, levels.snapshot(&Scope::All).1);
    loop {
        let entries = schemas.list(&Scope::All, None, |_| true).0;
        join_all(entries.iter().map(|entry| {
            let object = entry.object();
            let level = object["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
            let exists = levels.get(&keys::object("", level)).is_some();
            update_condition(&core, (GROUP, SCHEMAS), entry, "Dangling", dangling(level, exists))
        }))
        .await;

        tokio::select! {
            () = schema_changes.changed() => {}
            () = level_changes.changed() => {}
        }
    }
}

/// Returns the condition's status, reason and message, as kube-apiserver sets them.
fn dangling(level: &str, exists: bool) -> (&'static str, &'static str, String) {
    let prefix = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    if exists {
        ("False", "Found", format!("{prefix} and it exists"))
    } else {
        ("True", "NotFound", format!("{prefix} but there is no such object"))
    }
}
