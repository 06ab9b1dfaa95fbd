//! Checks how a version does at the sites that have it, before it is promoted.

use component_base::errors::printable;
use fleet::{
    Channel,
    progress::{Progress, SiteState},
};
use kube::Client;

use super::{ChannelError, spread::summary};
use crate::{ClientError, site};

/// Fails if the version `digest` of the channel `name` is unhealthy at a site, or if sites follow its `tag` and it works at none.
pub async fn check(client: &Client, name: &str, tag: &str, digest: &str) -> Result<(), ClientError> {
    let sites = match site::list(client).await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            return Err(ChannelError::Unproven(format!("failed to check its sites: {}", status.message)).into());
        }
        result => result?,
    };

    let source = Channel { name: name.to_owned(), tag: tag.to_owned() };
    let mut canaries = Vec::new();
    for site in &sites {
        let followed = site.spec.channels.iter().find(|channel| channel.name == name);
        let Some(channel) = followed else { continue };
        let progress = Progress::towards(site, channel, Some(digest));
        if *channel == source || (progress.last_state != SiteState::Pending && !site.status.conflict) {
            canaries.push(progress);
        }
    }

    let problem = match canaries.iter().find(|site| site.last_state.is_unhealthy()) {
        Some(site) => printable(&format!("the version is {} at {}: {}", site.last_state, site.name, site.message)),
        None if canaries.is_empty() || canaries.iter().any(|site| site.state == SiteState::Current) => return Ok(()),
        None => format!("no site shows that the version works ({})", summary(&canaries)),
    };
    Err(ChannelError::Unproven(problem).into())
}
