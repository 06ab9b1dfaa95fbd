//! Waits until the connected sites have acted on new secrets or a removal.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api_client::Reflector;
use cli_base::{CliError, output::print_hint};
use component_base::errors::printable;
use fleet::{
    ChannelStatus, Site,
    grants::{self, Grant, Grants, Scope},
    progress::{Progress, SiteState},
};
use futures::{FutureExt, Stream, StreamExt, stream};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, runtime::watcher::Config};
use tokio::time::timeout;

use crate::{ClientError, channel::summary};

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(900);
/// The number of sites whose messages a command prints.
const MESSAGES_MAX: usize = 10;

/// Waits until each site in `scopes` has applied its latest secrets on all of its channels.
pub async fn for_secrets(client: &Client, scopes: &[Scope], limit: Duration) -> Result<(), ClientError> {
    // Another command may change the revision again.
    let api = Api::<Secret>::namespaced(client.clone(), grants::NAMESPACE);
    let changes = Reflector::new(api, Config::default(), |secret| Grant::from_secret(&secret)).into_stream();
    let grants = changes.scan(BTreeMap::new(), |store, delta| {
        delta.apply_to(store);
        std::future::ready(Some(store.values().cloned().collect::<Grants>()))
    });

    let progress = |site: &Site, grants: &Grants| {
        let revision = scopes.iter().any(|scope| scope.contains(site)).then(|| grants.revision(site))?;
        let channels = site
            .spec
            .channels
            .iter()
            .map(|channel| progress(site, |status| status.channel == *channel && status.values == revision));
        // A busy channel comes first, and then the worst.
        channels.min_by_key(|progress| (!progress.state.is_busy(), progress.state))
    };
    until_settled(client, limit, grants, progress).await
}

/// Waits until each site that has the removal `id` has performed it.
pub async fn for_removal(client: &Client, id: &str) -> Result<(), ClientError> {
    let progress = |site: &Site, (): &()| {
        site.spec.removals.iter().any(|removal| removal.id == id).then(|| progress(site, |status| status.retry == id))
    };
    until_settled(client, REMOVAL_TIMEOUT, stream::iter([()]), progress).await
}

/// Prints the reasons of the first sites that are unhealthy, or that have a remark although they are done.
pub fn print_messages(sites: &[Progress]) {
    let has_message = |site: &&Progress| {
        site.last_state.is_unhealthy()
            || (matches!(site.state, SiteState::Current | SiteState::Empty) && !site.message.is_empty())
    };
    for site in sites.iter().filter(has_message).take(MESSAGES_MAX) {
        print_hint(&printable(&format!("{}: {}", site.name, site.message)));
    }
}

fn progress(site: &Site, is_relevant: impl Fn(&ChannelStatus) -> bool) -> Progress {
    let progress = Progress::reported(site, site.status.report.channels.iter().find(|status| is_relevant(status)));
    if !site.status.connected || !site.status.instance.is_empty() {
        return progress;
    }
    let message = "its release of Coracle is too old for this command, and acts on it after an upgrade".to_owned();
    Progress { state: SiteState::Failed, last_state: SiteState::Failed, message, ..progress }
}

/// `progress` gets the latest item of `context`, and returns `None` for a site that is not concerned.
async fn until_settled<T>(
    client: &Client,
    limit: Duration,
    context: impl Stream<Item = T>,
    progress: impl Fn(&Site, &T) -> Option<Progress>,
) -> Result<(), ClientError> {
    let mut changes = Reflector::objects(Api::<Site>::all(client.clone()), Config::default());
    let mut contexts = std::pin::pin!(context.fuse());
    let settle = async {
        let mut sites = None::<BTreeMap<_, Arc<Site>>>;
        let mut context = None;
        loop {
            tokio::select! {
                Some(delta) = changes.next() => {
                    let sites = sites.get_or_insert_default();
                    delta.apply_to(sites);
                    while let Some(Some(delta)) = changes.next().now_or_never() {
                        delta.apply_to(sites);
                    }
                }
                Some(next) = contexts.next() => context = Some(next),
            }
            let Some((sites, context)) = sites.as_ref().zip(context.as_ref()) else { continue };
            let sites = Vec::from_iter(sites.values().filter_map(|site| progress(site, context)));
            if sites.iter().all(|site| !site.state.is_busy()) {
                return sites;
            }
        }
    };
    let sites = timeout(limit, settle).await.map_err(|_| {
        let seconds = limit.as_secs();
        CliError::Usage(format!("the hub has stored the change, but not all sites have applied it within {seconds} s; see `kubectl get sites`"))
    })?;

    print_messages(&sites);
    print_hint(&if sites.is_empty() {
        "No site is concerned yet".to_owned()
    } else {
        format!("Sites: {}", summary(&sites))
    });
    match sites.iter().filter(|site| site.state == SiteState::Failed).count() {
        0 => Ok(()),
        count => {
            Err(CliError::Usage(format!("the hub has stored the change, but it has failed at {count} of its sites"))
                .into())
        }
    }
}
