//! Applies changes of FlowSchemas and PriorityLevelConfigurations, and maintains the `Dangling` condition.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;

use crate::{
    bootstrap,
    cacher::{Entry, ResourceCache, Scope},
    conditions::update_condition,
    core::Core,
};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMAS: &str = "flowschemas";
const LEVELS: &str = "prioritylevelconfigurations";
/// Delay before deleted default objects are restored again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Applies the current configuration, and spawns the task that follows its changes.
pub fn start(core: &Arc<Core>) {
    let cache = |resource| core.cacher.resource(GROUP, resource).expect("built-in resources are cached");
    let caches = [cache(SCHEMAS), cache(LEVELS)];
    apply(core, &caches);
    core.tasks.spawn("flow control", run(core.clone(), caches));
}

/// Returns the schemas and levels that it applied.
fn apply(core: &Core, caches: &[Arc<ResourceCache>; 2]) -> [Vec<Arc<Entry>>; 2] {
    let entries = caches.each_ref().map(|cache| cache.list(&Scope::All, None, |_| true).0);
    let [schemas, levels] =
        entries.each_ref().map(|entries| entries.iter().map(|entry| entry.decode()).collect::<Vec<_>>());
    core.flow_control.configure(&schemas, &levels);
    entries
}

async fn run(core: Arc<Core>, caches: [Arc<ResourceCache>; 2]) {
    let [mut schema_changes, mut level_changes] = caches.each_ref().map(|cache| cache.cursor(None));
    let mut previous_names = BTreeSet::new();
    loop {
        // The configuration applies before its condition is set, because clients wait for the condition.
        let [schemas, levels] = apply(&core, &caches);
        join_all(schemas.iter().map(|entry| {
            let object = entry.decode();
            let level = object["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
            let exists = levels.iter().any(|entry| entry.name() == level);
            update_condition(&core, (GROUP, SCHEMAS), entry, "Dangling", dangling(level, exists))
        }))
        .await;

        let mut names = BTreeSet::new();
        names.extend(schemas.iter().map(|entry| (SCHEMAS, entry.name().to_owned())));
        names.extend(levels.iter().map(|entry| (LEVELS, entry.name().to_owned())));
        let restored =
            if names.is_superset(&previous_names) { Ok(()) } else { bootstrap::restore_group(&core, GROUP).await };
        match &restored {
            Ok(()) => previous_names = names,
            Err(error) => tracing::warn!(%error, "failed to restore the default flow control objects; retrying"),
        }

        tokio::select! {
            () = schema_changes.changed() => {}
            () = level_changes.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if restored.is_err() => {}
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
