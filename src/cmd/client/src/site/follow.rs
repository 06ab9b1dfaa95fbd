//! `coracle site follow` and `unfollow`.

use clap::Args;
use cli_base::{CliError, cluster::ClusterOptions, output::print_hint};
use component_base::{Entropy, OsEntropy};
use fleet::{Channel, Removal, Site, artifact};
use kube::ResourceExt;
use serde_json::json;

use super::{Selection, check_release, patch, wait};
use crate::{ClientError, prompt::confirm, push::registry};

/// Arguments of `coracle site follow`.
#[derive(Debug, Args)]
pub struct Follow {
    /// Channel, as NAME:TAG
    channel: Channel,
    #[command(flatten)]
    sites: Selection,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Arguments of `coracle site unfollow`.
#[derive(Debug, Args)]
pub struct Unfollow {
    /// Name of the channel, with or without a tag
    channel: String,
    #[command(flatten)]
    sites: Selection,
    /// Delete the channel's objects at the sites. Its data stays
    #[arg(long)]
    prune: bool,
    /// Also delete the databases, stores, dead letters, files, volumes and secrets of its apps
    #[arg(long, requires = "prune")]
    delete_data: bool,
    /// Delete the data without a prompt
    #[arg(short, long, requires = "delete_data")]
    yes: bool,
    /// Exit at once, instead of waiting for the connected sites
    #[arg(long, requires = "prune")]
    no_wait: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Follow {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let Self { channel, sites, cluster } = self;
        let client = cluster.client()?;
        let sites = sites.read(&client).await?;
        // The user may have no access to the registry.
        let version = registry(&client).repository(&channel.name).find(&channel.tag).await;

        if let Ok(Some(version)) = &version
            && let Some(site) = sites.iter().find(|site| signed_at(site, &channel) > Some(artifact::created(version)))
        {
            let fix = format!("coracle channel promote {channel} {} --signing-key-file FILE", channel.tag);
            let message = format!(
                "{} verifies signatures, and has a later version than {channel}; first run `{fix}`",
                site.name_any()
            );
            return Err(CliError::Usage(message).into());
        }

        let follow = |site: &Site| {
            let others = site.spec.channels.iter().filter(|other| other.name != channel.name);
            json!({"channels": Vec::from_iter(others.chain([&channel])), "removals": other_removals(site, &channel.name)})
        };
        patch(&client, sites, follow, &format!("follows {channel}")).await?;
        if let Ok(None) = version {
            print_hint(&format!("warning: {channel} has no version yet"));
        }
        Ok(())
    }
}

impl Unfollow {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let client = self.cluster.client()?;
        let name = self.channel.split(':').next().unwrap_or_default();
        let is_named = |channel: &&Channel| channel.name == self.channel || channel.to_string() == self.channel;
        // A second command may prune what the first has left, or delete its data.
        let channel_of = |site: &Site| {
            let removed = site.spec.removals.iter().map(|removal| &removal.channel);
            let known = site.spec.channels.iter().chain(removed).find(is_named).cloned();
            known.or_else(|| self.channel.parse().ok().filter(|_| site.spec.channels.iter().all(|it| it.name != name)))
        };

        let (sites, others): (Vec<_>, Vec<_>) =
            self.sites.read(&client).await?.into_iter().partition(|it| channel_of(it).is_some());
        if let Some(other) = others.first().filter(|_| sites.is_empty() || self.sites.selector.is_none()) {
            let hint = if self.channel == name {
                "to prune a channel that it has followed before, name that as NAME:TAG"
            } else {
                "it follows another tag of that name"
            };
            return Err(
                CliError::Usage(format!("{} does not follow {}; {hint}", other.name_any(), self.channel)).into()
            );
        }
        if self.prune {
            check_release(&client).await?;
            if let Ok(channel) = self.channel.parse::<Channel>()
                && let Ok(None) = registry(&client).repository(name).find(&channel.tag).await
            {
                print_hint(&format!("warning: the hub has no version of {channel}"));
            }
        }
        if self.delete_data && !self.yes && !confirm(&format!("Delete the data of {name} at {} sites?", sites.len())) {
            return Err(CliError::Usage(
                "nothing was changed; pass --yes to delete the data without a prompt".to_owned(),
            )
            .into());
        }

        let id = OsEntropy.uuid();
        let unfollow = |site: &Site| {
            let mut spec = json!({"channels": Vec::from_iter(site.spec.channels.iter().filter(|it| it.name != name))});
            if let Some(channel) = channel_of(site).filter(|_| self.prune) {
                let removal = Removal { channel, id: id.clone(), delete_data: self.delete_data };
                spec["removals"] = json!([other_removals(site, name), vec![removal]].concat());
            }
            spec
        };
        patch(&client, sites, unfollow, &format!("no longer follows {name}")).await?;

        if !self.prune {
            print_hint(
                "Its apps keep running. To remove them, repeat this with --prune, and with the channel as NAME:TAG",
            );
        } else if !self.no_wait {
            wait::for_removal(&client, &id).await?;
        }
        Ok(())
    }
}

fn signed_at(site: &Site, channel: &Channel) -> Option<jiff::Timestamp> {
    site.status.report.channels.iter().find(|status| status.channel.name == channel.name)?.signed_at
}

fn other_removals(site: &Site, name: &str) -> Vec<Removal> {
    site.spec.removals.iter().filter(|removal| removal.channel.name != name).cloned().collect()
}
