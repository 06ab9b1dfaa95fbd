//! The ServiceAccount controller. Creates the `default` ServiceAccount in every namespace.

pub mod plan;

use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use kube::ResourceExt;

use crate::{
    endpoints::is_terminating,
    framework::{CachedApi, Context, Key, Outcome, Queue, is_conflict, is_not_found, spawn_workers},
};

const NAME: &str = "service-account-controller";

/// Starts the ServiceAccount controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let (namespaces, accounts) = (context.informers.of::<Namespace>(), context.informers.of::<ServiceAccount>());
    let queue = Queue::new(context.clock.clone());
    let namespace_queue = queue.clone();
    namespaces.on_change(move |change| namespace_queue.add(change.object().name_any()));
    let account_queue = queue.clone();
    accounts.on_change(move |change| {
        if change.new.is_none() && change.object().name_any() == plan::DEFAULT {
            account_queue.add(change.object().namespace().unwrap_or_default());
        }
    });

    let accounts = CachedApi::new(client, accounts, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |name: String| {
        let (namespaces, accounts) = (namespaces.clone(), accounts.clone());
        async move {
            let Some(namespace) = namespaces.get(&Key::new("", name.as_str())) else { return Ok(Outcome::Done) };
            let exists = accounts.cache().get(&Key::new(name.as_str(), plan::DEFAULT)).is_some();
            let Some(account) = plan::plan(&namespace, exists) else { return Ok(Outcome::Done) };
            match accounts.create(&name, &account).await {
                Err(error) if !is_conflict(&error) && !is_terminating(&error) && !is_not_found(&error) => {
                    Err(error.into())
                }
                _ => Ok(Outcome::Done),
            }
        }
    });
}
