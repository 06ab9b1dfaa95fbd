//! Shows how far the version of a channel has spread.

use std::collections::BTreeSet;

use cli_base::{
    CliError,
    output::{Format, print_hint, print_json, print_line},
};
use component_base::{Clock, SystemClock, errors::printable};
use fleet::{
    Channel, Rollout, Site,
    artifact::Artifact,
    progress::{self, Progress, SiteState},
    rollout::{Phase, Status},
};
use kube::{Api, Client};
use serde_json::json;

use super::{ChannelError, wait};
use crate::{ClientError, push::registry, site, table::print_table};

const SHORT_DIGEST: std::ops::Range<usize> = "sha256:".len().."sha256:".len() + 12;

/// The state of one version.
pub struct Spread {
    pub sites: Vec<Progress>,
    /// `None` if the hub has not seen the version yet, or the user may not read Rollouts.
    pub rollout: Option<Status>,
}

impl Spread {
    pub fn of<'a>(
        sites: impl IntoIterator<Item = &'a Site>,
        channel: &Channel,
        digest: &str,
        rollout: Option<&Status>,
    ) -> Self {
        let rollout = rollout.filter(|rollout| rollout.digest() == Some(digest)).cloned();
        let progress = |site| match &rollout {
            Some(rollout) => Progress::in_rollout(site, channel, rollout),
            None => Progress::towards(site, channel, Some(digest)),
        };
        let sites = sites.into_iter().filter(|site| site.spec.channels.contains(channel)).map(progress).collect();
        Self { sites, rollout }
    }

    /// Describes a rollout that has several waves or a window, until it is complete.
    pub fn describe_rollout(&self) -> Option<String> {
        let Status { phase, wave, waves, message, .. } =
            self.rollout.as_ref().filter(|it| it.baseline != it.version)?;
        let position =
            if *wave == 0 { "before its first wave".to_owned() } else { format!("in wave {wave} of {waves}") };
        Some(printable(&format!("{phase} {position}: {message}")))
    }

    /// Fails if the rollout has halted, or more sites have failed than it allows.
    fn check(&self, channel: &Channel) -> Result<(), ChannelError> {
        if let Some(rollout) = self.rollout.as_ref().filter(|rollout| rollout.phase == Phase::Halted) {
            return Err(ChannelError::Halted { channel: channel.clone(), reason: printable(&rollout.message) });
        }

        let allowed = self.rollout.as_ref().and_then(|it| it.plan.max_failed).map_or(0, |it| it.of(self.sites.len()));
        let count = self.sites.iter().filter(|site| site.last_state == SiteState::Failed).count();
        if count > allowed { Err(ChannelError::Failed { channel: channel.clone(), count }) } else { Ok(()) }
    }
}

/// Prints the state of every site of the channel.
pub async fn show(client: &Client, channel: &Channel, waits: bool, format: Format) -> Result<(), ClientError> {
    let version = read_version(client, channel).await?;
    let digest = version.manifest.digest.to_string();
    let (sites, rollout) = tokio::try_join!(site::list(client), read_rollout(client, channel))?;
    let mut spread = Spread::of(&sites, channel, &digest, rollout.as_ref());
    if waits && !spread.sites.is_empty() {
        spread = wait::until_settled(client, channel, &version, None).await?;
    }

    if format.is_json() {
        let rollout = spread
            .rollout
            .as_ref()
            .map(|it| json!({"phase": it.phase, "wave": it.wave, "waves": it.waves, "message": it.message}));
        print_json(&json!({"channel": channel, "digest": digest, "rollout": rollout, "sites": spread.sites}));
    } else {
        print_line(&format!("{channel} is {}: {}", short(&digest), summary(&spread.sites)));
        print_line(&spread.describe_rollout().map(|line| line + "\n").unwrap_or_default());
        print_table(&["SITE", "STATE", "APPLIED", "LAST SEEN", "MESSAGE"], spread.sites.iter().map(cells));
    }

    spread.check(channel)?;
    match spread.sites.iter().filter(|site| site.state == SiteState::Degraded).count() {
        0 => Ok(()),
        count => Err(ChannelError::Degraded { channel: channel.clone(), count }.into()),
    }
}

/// Waits for the version that has just been published, and prints a summary.
pub async fn follow(client: &Client, channel: &Channel, version: &Artifact, request: &str) -> Result<(), ClientError> {
    let sites = match site::list(client).await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            return Err(
                CliError::Usage(format!("failed to wait for the sites: {}; pass --no-wait", status.message)).into()
            );
        }
        result => result?,
    };
    if !sites.iter().any(|site| site.spec.channels.contains(channel)) {
        print_hint(&format!("warning: no site follows {channel}"));
        return Ok(());
    }

    let spread = wait::until_settled(client, channel, version, Some(request)).await?;
    site::print_messages(&spread.sites);
    print_hint(&format!("{channel}: {}", summary(&spread.sites)));
    Ok(spread.check(channel)?)
}

/// Returns the architectures of the sites that follow any tag of the channel, since its version may be promoted.
pub async fn architectures(client: &Client, channel: &Channel) -> Result<Vec<String>, ClientError> {
    let mut sites = match site::list(client).await {
        // A publisher needs no access to Sites.
        Err(kube::Error::Api(status)) if status.code == 403 => Vec::new(),
        result => result?,
    };
    sites.retain(|site| site.spec.channels.iter().any(|followed| followed.name == channel.name));

    let reported = BTreeSet::from_iter(sites.into_iter().flat_map(|site| site.status.report.architectures));
    // One site's report must not make every publisher fail.
    Ok(reported.into_iter().filter(|it| rollout::linux_pod::ARCHITECTURES.contains(&it.as_str())).collect())
}

pub async fn read_version(client: &Client, channel: &Channel) -> Result<Artifact, ChannelError> {
    match Artifact::read(&registry(client).repository(&channel.name), &channel.tag).await {
        Err(oci::Error::NotFound { .. }) => Err(ChannelError::Empty(channel.clone())),
        result => Ok(result?),
    }
}

/// Returns `None` if no site has followed the channel, or the user may not read Rollouts.
pub async fn read_rollout(client: &Client, channel: &Channel) -> kube::Result<Option<Status>> {
    match Api::<Rollout>::all(client.clone()).get(&channel.object_name()).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
        result => Ok(Some(result?.status)),
    }
}

/// Counts the sites in each state, in alphabetical order.
pub fn summary(sites: &[Progress]) -> String {
    let counts =
        BTreeSet::from_iter(progress::count(sites).into_iter().map(|(state, count)| (state.to_string(), count)));
    let counts = Vec::from_iter(counts.iter().map(|(state, count)| format!("{count} {}", state.to_lowercase())));
    if counts.is_empty() { "no site follows it".to_owned() } else { counts.join(", ") }
}

fn cells(site: &Progress) -> [String; 5] {
    let last_seen = match site.last_seen {
        _ if site.connected => "now".to_owned(),
        Some(time) => {
            format!("{} ago", apimachinery::duration::human(SystemClock.now().duration_since(time).as_secs()))
        }
        None => "never".to_owned(),
    };
    let applied = site.applied.as_deref().map_or("-", short).to_owned();
    [site.name.clone(), site.state.to_string(), applied, last_seen, site.message.clone()]
}

fn short(digest: &str) -> &str {
    digest.get(SHORT_DIGEST).unwrap_or(digest)
}
