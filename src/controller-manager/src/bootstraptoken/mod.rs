//! The token cleaner. Deletes expired bootstrap tokens and join tokens.

pub mod plan;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, ResourceExt,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};

use crate::{
    framework::{Context, Outcome, Queue, is_conflict, is_not_found, spawn_workers},
    preconditions::same_uid,
};

const NAME: &str = "token-cleaner";
const NAMESPACE: &str = "kube-system";

/// Starts the token cleaner.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let secrets = Api::<Secret>::namespaced(client, NAMESPACE);
    let queue: Queue<String> = Queue::new(context.clock.clone());
    for kind in plan::TYPES {
        let (watch_queue, watched) = (queue.clone(), secrets.clone());
        let config = watcher::Config::default().fields(&format!("type={kind}"));
        context.tasks.spawn(NAME, async move {
            let mut events = std::pin::pin!(api_client::watcher(watched, config).default_backoff());
            while let Some(event) = events.next().await {
                match event {
                    Ok(Event::Apply(secret) | Event::InitApply(secret)) => watch_queue.add(secret.name_any()),
                    Ok(_) => {}
                    Err(error) => tracing::warn!(%error, kind, "failed to watch tokens; retrying"),
                }
            }
        });
    }

    let (clock, retry_queue) = (context.clock.clone(), queue.clone());
    spawn_workers(context, NAME, 1, &queue, move |name: String| {
        let (secrets, clock, retry_queue) = (secrets.clone(), clock.clone(), retry_queue.clone());
        async move {
            let Some(secret) = secrets.get_opt(&name).await? else { return Ok(Outcome::Done) };
            match plan::expiry(&secret) {
                Some(at) if at > clock.now() => retry_queue.add_at(name, at),
                None if !plan::has_malformed_expiry(&secret) => {}
                _ => match secrets.delete(&name, &same_uid(&secret)).await {
                    Err(error) if !is_not_found(&error) && !is_conflict(&error) => return Err(error.into()),
                    _ => {}
                },
            }
            Ok(Outcome::Done)
        }
    });
}
