//! Shows how far the version of a channel has spread, and waits for the sites that are connected.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use api_client::{Reflector, RequestError};
use cli_base::{
    CliError,
    output::{Format, print_hint, print_json, print_line},
};
use component_base::{Clock, SystemClock, errors::printable};
use fleet::{Channel, ChannelState, ChannelStatus, Site, artifact::Artifact};
use indicatif::{ProgressBar, ProgressFinish};
use jiff::Timestamp;
use kube::{Api, Client, ResourceExt, api::ListParams, runtime::watcher::Config};
use serde_json::json;
use tokio::time::timeout;

use super::ChannelError;
use crate::{ClientError, push::registry, table::print_table};

/// The time that a site gets for its download, besides that for its release command and its workloads.
const DOWNLOAD_ALLOWANCE: Duration = Duration::from_secs(600);
const SHORT_DIGEST: std::ops::Range<usize> = "sha256:".len().."sha256:".len() + 12;
/// The number of failed sites that a publishing command names.
const FAILURES_MAX: usize = 10;

/// One site's progress on the channel.
#[derive(Debug, Clone, PartialEq)]
struct Row {
    site: String,
    is_connected: bool,
    last_seen: Option<Timestamp>,
    retry: String,
    status: Option<ChannelStatus>,
}

impl Row {
    fn of(site: &Site, channel: &Channel) -> Option<Self> {
        site.spec.channels.contains(channel).then(|| Self {
            site: site.name_any(),
            is_connected: site.status.connected,
            last_seen: site.status.last_seen,
            retry: site.spec.retry.clone(),
            status: site.status.report.channels.iter().find(|status| status.channel == *channel).cloned(),
        })
    }

    /// Returns the status if it is about the version `digest`, and follows the last `coracle site resume`.
    fn status_of(&self, digest: &str) -> Option<&ChannelStatus> {
        self.status.as_ref().filter(|status| status.target.as_deref() == Some(digest) && status.retry == self.retry)
    }

    fn has_failed(&self, digest: &str) -> bool {
        self.status_of(digest).is_some_and(|status| status.state == ChannelState::Failed)
    }

    fn is_settled(&self, digest: &str) -> bool {
        let is_final =
            |status: &ChannelStatus| !matches!(status.state, ChannelState::Downloading | ChannelState::Applying);
        self.status_of(digest).is_some_and(is_final)
    }

    fn state(&self, digest: &str) -> String {
        match self.status_of(digest) {
            _ if !self.is_connected && !self.is_settled(digest) => "Offline".to_owned(),
            Some(status) => status.state.to_string(),
            None => "Pending".to_owned(),
        }
    }
}

/// Prints the state of every site of the channel.
pub async fn show(client: &Client, channel: &Channel, waits: bool, format: Format) -> Result<(), ClientError> {
    let version = match Artifact::read(&registry(client).repository(&channel.name), &channel.tag).await {
        Err(oci::Error::NotFound { .. }) => Err(ChannelError::Empty(channel.clone())),
        result => result.map_err(ChannelError::from),
    }?;
    let digest = version.manifest.digest.to_string();
    let mut rows = Vec::from_iter(list(client).await?.iter().filter_map(|site| Row::of(site, channel)));
    if waits && !rows.is_empty() {
        rows = wait(client, channel, &version).await?;
    }

    if format.is_json() {
        let sites = rows.iter().map(|row| {
            let applied = row.status.as_ref().and_then(|status| status.applied.as_ref());
            let message = row.status_of(&digest).map_or("", |status| &status.message);
            json!({"name": row.site, "state": row.state(&digest), "applied": applied, "message": message,
                "connected": row.is_connected, "lastSeen": row.last_seen})
        });
        print_json(&json!({"channel": channel, "digest": digest, "sites": Vec::from_iter(sites)}));
    } else {
        print_line(&format!("{channel} is {}: {}\n", short(&digest), summary(&rows, &digest)));
        print_table(&["SITE", "STATE", "APPLIED", "LAST SEEN", "MESSAGE"], rows.iter().map(|row| cells(row, &digest)));
    }
    Ok(check(&rows, channel, &digest)?)
}

/// Waits for the version that has just been published, and prints a summary.
pub async fn follow(client: &Client, channel: &Channel, version: &Artifact) -> Result<(), ClientError> {
    let sites = list(client).await.map_err(|error| match error {
        ClientError::Cli(CliError::Request(RequestError::Rejected(reason))) => {
            CliError::Usage(format!("failed to wait for the sites: {reason}; pass --no-wait")).into()
        }
        error => error,
    })?;
    if !sites.iter().any(|site| site.spec.channels.contains(channel)) {
        print_hint(&format!("warning: no site follows {channel}"));
        return Ok(());
    }

    let digest = version.manifest.digest.to_string();
    let rows = wait(client, channel, version).await?;
    for row in rows.iter().filter(|row| row.has_failed(&digest)).take(FAILURES_MAX) {
        print_hint(&printable(&format!("{}: {}", row.site, row.status.as_ref().map_or("", |status| &status.message))));
    }
    print_hint(&format!("{channel}: {}", summary(&rows, &digest)));
    Ok(check(&rows, channel, &digest)?)
}

/// Returns the architectures of the sites that follow any tag of the channel, since its version may be promoted.
pub async fn architectures(client: &Client, channel: &Channel) -> Result<Vec<String>, ClientError> {
    let mut sites = match list(client).await {
        // A publisher needs no access to Sites.
        Err(ClientError::Cli(CliError::Request(RequestError::Rejected(_)))) => Vec::new(),
        result => result?,
    };
    sites.retain(|site| site.spec.channels.iter().any(|followed| followed.name == channel.name));

    let reported = BTreeSet::from_iter(sites.into_iter().flat_map(|site| site.status.report.architectures));
    // One site's report must not make every publisher fail.
    Ok(reported.into_iter().filter(|it| rollout::linux_pod::ARCHITECTURES.contains(&it.as_str())).collect())
}

async fn wait(client: &Client, channel: &Channel, version: &Artifact) -> Result<Vec<Row>, ClientError> {
    let digest = version.manifest.digest.to_string();
    let followed = channel.clone();
    let mut changes =
        Reflector::new(Api::<Site>::all(client.clone()), Config::default(), move |site| Row::of(&site, &followed));
    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);

    let settle = async {
        let mut rows = BTreeMap::new();
        let mut targets = BTreeSet::from([digest.clone()]);
        while let Some(delta) = changes.next().await {
            delta.apply_to(&mut rows);
            if rows.values().all(|row| !row.is_connected || row.is_settled(&digest)) {
                break;
            }
            if !progress.is_hidden() {
                progress.set_message(summary(rows.values(), &digest));
            }

            // A target that no site has had before may be a newer version.
            let known = targets.len();
            targets.extend(rows.values().filter_map(|row| row.status.as_ref()?.target.clone()));
            if targets.len() > known {
                let current = registry(client).repository(&channel.name).manifest(&channel.tag).await?;
                if current.digest != version.manifest.digest {
                    return Err(ChannelError::Superseded(channel.clone()));
                }
            }
        }
        Ok(rows.into_values().collect())
    };

    let limit = DOWNLOAD_ALLOWANCE + 2 * version.timeout();
    let timed_out = |_| ChannelError::Timeout { channel: channel.clone(), seconds: limit.as_secs() };
    Ok(timeout(limit, settle).await.map_err(timed_out)??)
}

async fn list(client: &Client) -> Result<Vec<Site>, ClientError> {
    match Api::<Site>::all(client.clone()).list(&ListParams::default()).await {
        // The cluster has had no site token yet.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        result => Ok(result?.items),
    }
}

fn check(rows: &[Row], channel: &Channel, digest: &str) -> Result<(), ChannelError> {
    match rows.iter().filter(|row| row.has_failed(digest)).count() {
        0 => Ok(()),
        count => Err(ChannelError::Failed { channel: channel.clone(), count }),
    }
}

/// Counts the sites in each state.
fn summary<'a>(rows: impl IntoIterator<Item = &'a Row>, digest: &str) -> String {
    let mut counts = BTreeMap::new();
    for row in rows {
        *counts.entry(row.state(digest).to_lowercase()).or_insert(0) += 1;
    }

    let counts = Vec::from_iter(counts.iter().map(|(state, count)| format!("{count} {state}")));
    if counts.is_empty() { "no site follows it".to_owned() } else { counts.join(", ") }
}

fn cells(row: &Row, digest: &str) -> [String; 5] {
    let applied = row.status.as_ref().and_then(|status| status.applied.as_deref());
    let last_seen = match row.last_seen {
        _ if row.is_connected => "now".to_owned(),
        Some(time) => {
            format!("{} ago", apimachinery::duration::human(SystemClock.now().duration_since(time).as_secs()))
        }
        None => "never".to_owned(),
    };
    let message = row.status_of(digest).map(|status| status.message.clone()).unwrap_or_default();
    [row.site.clone(), row.state(digest), applied.map_or("-", short).to_owned(), last_seen, message]
}

fn short(digest: &str) -> &str {
    digest.get(SHORT_DIGEST).unwrap_or(digest)
}
