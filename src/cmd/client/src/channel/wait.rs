//! Waits for the rollout of a version.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use api_client::Reflector;
use cli_base::output::print_hint;
use component_base::{Clock, SystemClock};
use fleet::{Channel, Rollout, Site, artifact::Artifact, progress::SiteState, rollout::Phase};
use futures::{FutureExt, StreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish};
use kube::{Api, Client, api::ListParams, runtime::watcher::Config};
use tokio::time::{Instant, sleep_until};

use super::{
    ChannelError,
    spread::{Spread, summary},
};
use crate::{ClientError, push::registry};

/// The time that a site gets for its download, besides that for its release command and its workloads. It covers the default soak.
const DOWNLOAD_ALLOWANCE: Duration = Duration::from_secs(600);

/// Returns once the rollout has halted, waits for its window, or has settled at every site of its last wave. The first two count only
/// once the hub has seen the `request`, which may resume it.
pub async fn until_settled(
    client: &Client,
    channel: &Channel,
    version: &Artifact,
    mut request: Option<&str>,
) -> Result<Spread, ClientError> {
    let digest = version.manifest.digest.to_string();
    let mut site_changes = Reflector::objects(Api::<Site>::all(client.clone()), Config::default());

    // A user who may only read Sites waits until all of them have the version.
    let api = Api::<Rollout>::all(client.clone());
    let named = format!("metadata.name={}", channel.object_name());
    let has_rollout = api.list_metadata(&ListParams::default().fields(&named)).await.is_ok();
    let rollouts = has_rollout.then(|| Reflector::objects(api, Config::default().fields(&named)).into_applied());
    let mut rollouts = rollouts.unwrap_or_else(|| stream::pending().boxed());

    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    let mut sites = None::<BTreeMap<_, Arc<Site>>>;
    let mut rollout = None;
    let mut targets = BTreeSet::from([digest.clone()]);
    let mut stage = None;
    let mut limit = DOWNLOAD_ALLOWANCE + 2 * version.timeout();
    let mut deadline = Instant::now() + limit;
    loop {
        tokio::select! {
            Some(delta) = site_changes.next() => {
                let sites = sites.get_or_insert_default();
                delta.apply_to(sites);
                while let Some(Some(delta)) = site_changes.next().now_or_never() {
                    delta.apply_to(sites);
                }
            }
            Some(next) = rollouts.next() => rollout = Some(next.status.clone()),
            () = sleep_until(deadline) => {
                return Err(ChannelError::Timeout { channel: channel.clone(), seconds: limit.as_secs() }.into());
            }
        }
        let Some(sites) = &sites else { continue };
        let spread = Spread::of(sites.values().map(|site| &**site), channel, &digest, rollout.as_ref());

        let next_stage = spread.rollout.as_ref().map(|rollout| (rollout.phase, rollout.wave));
        if std::mem::replace(&mut stage, next_stage) != next_stage {
            let soak = spread.rollout.as_ref().and_then(|rollout| rollout.plan.soak_seconds).unwrap_or(0);
            limit = DOWNLOAD_ALLOWANCE + 2 * version.timeout() + Duration::from_secs(soak.min(u32::MAX.into()));
            deadline = Instant::now() + limit;
            if let Some(line) =
                spread.describe_rollout().filter(|_| stage.is_some_and(|(phase, _)| phase != Phase::Halted))
            {
                progress.suspend(|| print_hint(&line));
            }
        }
        request.take_if(|id| {
            spread
                .rollout
                .as_ref()
                .is_some_and(|it| it.request == *id || !matches!(it.phase, Phase::Halted | Phase::Waiting))
        });
        if ((spread.rollout.is_some() && request.is_none()) || !has_rollout) && is_settled(&spread) {
            return Ok(spread);
        }
        if !progress.is_hidden() {
            progress.set_message(summary(&spread.sites));
        }

        // A target that is new to this command may be a newer version.
        let known = targets.len();
        let reports = sites.values().flat_map(|site| &site.status.report.channels).filter(|it| it.channel == *channel);
        targets.extend(reports.filter_map(|status| status.target.clone()));
        targets.extend(rollout.iter().filter_map(|rollout| rollout.digest().map(str::to_owned)));
        if targets.len() > known {
            let current =
                registry(client).repository(&channel.name).manifest(&channel.tag).await.map_err(ChannelError::from)?;
            if current.digest != version.manifest.digest {
                return Err(ChannelError::Superseded(channel.clone()).into());
            }
        }
    }
}

fn is_settled(Spread { sites, rollout }: &Spread) -> bool {
    match rollout {
        Some(rollout) if rollout.phase == Phase::Halted => true,
        // The window may be days away.
        Some(rollout) if rollout.baseline != rollout.version => {
            let window = rollout.plan.window.as_ref().filter(|_| rollout.phase == Phase::Waiting);
            window.is_some_and(|window| window.obstacle(SystemClock.now()).is_some())
        }
        // A site restarts for a release of Coracle, and its result is still to come.
        _ => !sites.iter().any(|site| site.state.is_busy() || site.last_state == SiteState::Applying),
    }
}
