//! The token cleaner. Deletes expired bootstrap tokens and join tokens.

pub mod plan;

use api_client::{Delta, Reflector};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, runtime::watcher};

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
        let watch_queue = queue.clone();
        let watched = secrets.clone();
        let config = watcher::Config::default().fields(&format!("type={kind}"));
        context.tasks.spawn(NAME, async move {
            let mut reflector = Reflector::new(watched, config, |_| Some(()));
            while let Some(delta) = reflector.next().await {
                match delta {
                    Delta::Replace(tokens) => tokens.into_keys().for_each(|key| watch_queue.add(key.name)),
                    Delta::Apply(key, ()) => watch_queue.add(key.name),
                    Delta::Delete(..) => {}
                }
            }
        });
    }

    let clock = context.clock.clone();
    let retry_queue = queue.clone();
    spawn_workers(context, NAME, 1, &queue, move |name: String| {
        let secrets = secrets.clone();
        let clock = clock.clone();
        let retry_queue = retry_queue.clone();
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
