//! The bootstrap signer. Signs the `kube-public/cluster-info` ConfigMap with each bootstrap token, so that a token
//! holder can verify the cluster's CA before trusting it.

pub mod plan;

use std::{collections::BTreeMap, sync::Arc};

use api_client::{ObjectKey, Reflector};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, api::PostParams, runtime::watcher};
use parking_lot::Mutex;

use crate::framework::{Context, Outcome, Queue, ignore_not_found, spawn_workers};

const NAME: &str = "bootstrap-signer";
const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
const TOKEN_NAMESPACE: &str = "kube-system";

/// The objects of one watch, or `None` until its first list has completed.
type Store<K> = Arc<Mutex<Option<BTreeMap<ObjectKey, Arc<K>>>>>;

/// Starts the bootstrap signer.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), CLUSTER_INFO.0);
    let secrets = Api::<Secret>::namespaced(client, TOKEN_NAMESPACE);
    let queue: Queue<()> = Queue::new(context.clock.clone());
    let infos = reflect(context, config_maps.clone(), &format!("metadata.name={}", CLUSTER_INFO.1), queue.clone());
    let secrets = reflect(context, secrets, &format!("type={}", plan::TYPE), queue.clone());

    let clock = context.clock.clone();
    let retry_queue = queue.clone();
    spawn_workers(context, NAME, 1, &queue, move |()| {
        let config_maps = config_maps.clone();
        let infos = infos.clone();
        let secrets = secrets.clone();
        let clock = clock.clone();
        let retry_queue = retry_queue.clone();
        async move {
            let (info, data) = {
                let info = infos.lock().as_ref().and_then(|infos| infos.values().next().cloned());
                let secrets = secrets.lock();
                // Signing before the Secrets are listed would remove every signature.
                let Some((info, secrets)) = info.zip(secrets.as_ref()) else { return Ok(Outcome::Done) };

                let now = clock.now();
                let tokens: Vec<_> = secrets.values().filter_map(|secret| plan::token(secret, now)).collect();
                if let Some(next) = tokens.iter().filter_map(|token| token.expiry).min() {
                    retry_queue.add_at((), next);
                }
                let data = plan::signed_data(&info, &tokens);
                (info, data)
            };
            let Some(data) = data else { return Ok(Outcome::Done) };
            let updated = ConfigMap { data: Some(data), ..Arc::unwrap_or_clone(info) };
            ignore_not_found(config_maps.replace(CLUSTER_INFO.1, &PostParams::default(), &updated).await)?;
            Ok(Outcome::Done)
        }
    });
}

/// Mirrors the objects that match the field selector `fields`, and queues a reconcile after each change.
fn reflect<K: api_client::Object + PartialEq>(
    context: &Context,
    api: Api<K>,
    fields: &str,
    queue: Queue<()>,
) -> Store<K> {
    let store = Store::default();
    let updated = store.clone();
    let config = watcher::Config::default().fields(fields);
    context.tasks.spawn(NAME, async move {
        let mut reflector = Reflector::objects(api, config);
        while let Some(delta) = reflector.next().await {
            if delta.apply_to(updated.lock().get_or_insert_default()) {
                queue.add(());
            }
        }
    });
    store
}
