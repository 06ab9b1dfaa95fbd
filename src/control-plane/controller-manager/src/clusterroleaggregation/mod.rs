//! The ClusterRole aggregation controller. Fills in the rules of ClusterRoles that have an `aggregationRule`.

pub mod plan;

use k8s_openapi::api::rbac::v1::ClusterRole;
use serde_json::json;

use crate::framework::{CachedApi, Context, Key, Outcome, Queue, ignore_not_found, spawn_workers};

const NAME: &str = "clusterrole-aggregation-controller";

/// Starts the ClusterRole aggregation controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let roles = context.informers.of::<ClusterRole>();
    let queue = Queue::new(context.clock.clone());
    let role_queue = queue.clone();
    let informer = roles.clone();
    roles.on_change(move |change| {
        // Any role can contribute to any aggregated role.
        let all_roles = informer.list();
        all_roles
            .iter()
            .filter(|role| role.aggregation_rule.is_some())
            .for_each(|role| role_queue.add(Key::of(&**role)));
        if change.object().aggregation_rule.is_some() {
            role_queue.add(Key::of(&**change.object()));
        }
    });

    let roles = CachedApi::new(client, roles, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let roles = roles.clone();
        async move {
            let Some(role) = roles.cache().get(&key) else { return Ok(Outcome::Done) };
            let Some(rules) = plan::plan(&role, &roles.cache().list())? else { return Ok(Outcome::Done) };
            let patch = json!({"metadata": {"resourceVersion": role.metadata.resource_version}, "rules": rules});
            ignore_not_found(roles.patch(&key, &patch).await)?;
            Ok(Outcome::Done)
        }
    });
}
