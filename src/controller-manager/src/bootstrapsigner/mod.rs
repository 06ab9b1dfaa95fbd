//! The bootstrap signer. Signs the `kube-public/cluster-info` ConfigMap with each bootstrap token, so that a token
//! holder can verify the cluster's CA before trusting it.

pub mod plan;

use std::{collections::BTreeMap, sync::Arc};

use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, ResourceExt,
    api::PostParams,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};
use parking_lot::Mutex;

use crate::framework::{Context, Outcome, Queue, SyncError, is_not_found, spawn_workers};

const NAME: &str = "bootstrap-signer";
const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
const TOKEN_NAMESPACE: &str = "kube-system";

/// The latest state of the two watches.
#[derive(Default)]
struct State {
    secrets: BTreeMap<String, Arc<Secret>>,
    info: Option<Arc<ConfigMap>>,
    /// Whether the ConfigMap watch and the Secret watch have completed their initial list.
    synced: (bool, bool),
}

/// Starts the bootstrap signer.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), CLUSTER_INFO.0);
    let secrets = Api::<Secret>::namespaced(client, TOKEN_NAMESPACE);
    let queue: Queue<()> = Queue::new(context.clock.clone());
    let state: Arc<Mutex<State>> = Arc::default();
    let (watch_queue, watch_state, watched) = (queue.clone(), state.clone(), config_maps.clone());
    context.tasks.spawn(NAME, async move {
        let config = watcher::Config::default().fields(&format!("metadata.name={}", CLUSTER_INFO.1));
        let mut events = std::pin::pin!(api_client::watcher(watched, config).default_backoff());
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::Apply(info) | Event::InitApply(info)) => watch_state.lock().info = Some(info),
                Ok(Event::Init | Event::Delete(_)) => watch_state.lock().info = None,
                Ok(Event::InitDone) => watch_state.lock().synced.0 = true,
                Err(error) => tracing::debug!(%error, "failed to watch cluster-info; retrying"),
            }
            watch_queue.add(());
        }
    });

    let (watch_queue, watch_state) = (queue.clone(), state.clone());
    context.tasks.spawn(NAME, async move {
        let config = watcher::Config::default().fields(&format!("type={}", plan::TYPE));
        let mut events = std::pin::pin!(api_client::watcher(secrets, config).default_backoff());
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::Apply(secret) | Event::InitApply(secret)) => {
                    watch_state.lock().secrets.insert(secret.name_any(), secret);
                }
                Ok(Event::Delete(secret)) => drop(watch_state.lock().secrets.remove(&secret.name_any())),
                Ok(Event::Init) => watch_state.lock().secrets.clear(),
                Ok(Event::InitDone) => watch_state.lock().synced.1 = true,
                Err(error) => tracing::debug!(%error, "failed to watch bootstrap tokens; retrying"),
            }
            watch_queue.add(());
        }
    });

    let (clock, retry_queue) = (context.clock.clone(), queue.clone());
    spawn_workers(context, NAME, 1, &queue, move |()| {
        let (config_maps, state, clock, retry_queue) =
            (config_maps.clone(), state.clone(), clock.clone(), retry_queue.clone());
        async move {
            let (info, data) = {
                let state = state.lock();
                let Some(info) = state.info.clone().filter(|_| state.synced == (true, true)) else {
                    return Ok(Outcome::Done);
                };
                let now = clock.now();
                let tokens: Vec<_> = state.secrets.values().filter_map(|secret| plan::token(secret, now)).collect();
                if let Some(next) = tokens.iter().filter_map(|token| token.expiry).min() {
                    retry_queue.add_at((), next);
                }
                let data = plan::signed_data(&info, &tokens);
                (info, data)
            };
            let Some(data) = data else { return Ok(Outcome::Done) };
            let updated = ConfigMap { data: Some(data), ..Arc::unwrap_or_clone(info) };
            match config_maps.replace(CLUSTER_INFO.1, &PostParams::default(), &updated).await {
                Err(error) if !is_not_found(&error) => Err(SyncError::from(error)),
                _ => Ok(Outcome::Done),
            }
        }
    });
}
