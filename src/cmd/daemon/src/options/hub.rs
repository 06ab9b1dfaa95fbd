//! The options that make a cluster a site of a hub.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use api_client::pool::Address;
use clap::{ArgAction, Args};
use cli_base::{CliError, heading, values};
use fs_utils::data_dir;
use futures::FutureExt;
use server::{LeaderContext, LeaderTask};
use signature::PublicKeys;

use crate::node_name::host_name;

/// The directory of partial downloads, in the server's.
const DOWNLOAD_DIR: &str = "channel-downloads";

/// Options of a site. All of its servers need the same.
#[derive(Debug, Args, Clone)]
pub struct HubOptions {
    /// Server URLs of the hub whose channels this cluster follows. Give every server of the site the same options
    #[arg(long, env = "CORACLE_HUB", value_name = "https://HOST:PORT", value_delimiter = ',', help_heading = heading::FLEET)]
    hub: Vec<Address>,
    /// File with a token from `coracle token create --role site` on the hub. Not needed once the site has enrolled
    #[arg(long, env = "CORACLE_HUB_TOKEN_FILE", value_name = "FILE", help_heading = heading::FLEET)]
    hub_token_file: Option<PathBuf>,
    /// Name with which to enroll. Defaults to the hostname, with a suffix if another site has that
    #[arg(long, env = "CORACLE_SITE_NAME", value_name = "NAME", value_parser = values::name, help_heading = heading::FLEET)]
    site_name: Option<String>,
    /// Let those whom the hub's RBAC allows use this cluster's API as administrators, as with --site
    #[arg(long, env = "CORACLE_HUB_ACCESS", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", help_heading = heading::FLEET)]
    hub_access: bool,
    /// Public keys (PEM) that sign channels. With this, the site applies only versions that one of them has signed
    #[arg(long, env = "CORACLE_CHANNEL_KEY_FILE", value_name = "FILE", value_delimiter = ',', help_heading = heading::FLEET)]
    channel_key_file: Vec<PathBuf>,
}

impl HubOptions {
    /// Returns the task of a site's leader, or `None` without `--hub`.
    ///
    /// # Errors
    /// Fails if a key is unusable, or an option lacks the others that it needs.
    pub fn leader_task(&self, data_dir: &Path) -> Result<Option<LeaderTask>, CliError> {
        let has_token = self.hub_token_file.is_some();
        if self.hub.is_empty() {
            let has_others =
                has_token || self.site_name.is_some() || self.hub_access || !self.channel_key_file.is_empty();
            let message =
                "--hub-token-file, --site-name, --hub-access and --channel-key-file require --hub https://HOST:PORT";
            return if has_others { Err(CliError::Usage(message.to_owned())) } else { Ok(None) };
        }
        if !has_token && !data_dir::has_server_state(data_dir) {
            let message =
                "--hub requires --hub-token-file, with a token from `coracle token create --role site` on the hub";
            return Err(CliError::Usage(message.to_owned()));
        }

        let keys = (!self.channel_key_file.is_empty()).then(|| PublicKeys::read(&self.channel_key_file)).transpose();
        let config = fleet_site::Config {
            hub: self.hub.clone(),
            token_file: self.hub_token_file.clone(),
            name: self.site_name.clone().unwrap_or_else(host_name),
            may_rename: self.site_name.is_none(),
            hardware: String::new(),
            keys: keys.map_err(|error| CliError::HostConfig(error.into()))?,
            allows_access: self.hub_access,
            download_dir: data_dir.join(data_dir::SERVER).join(DOWNLOAD_DIR),
            disk_budget: Default::default(),
            doctor_arguments: vec!["doctor".into(), "--output=json".into(), "--data-dir".into(), data_dir.into()],
        };
        let data_dir = data_dir.to_owned();
        Ok(Some(Arc::new(move |LeaderContext { api, store, tasks, disk_budget }| {
            // The data directory is a part of it, and may not have existed before.
            let hardware = ::agent::HostId::read(&data_dir).fingerprint();
            fleet_site::run(fleet_site::Config { disk_budget, hardware, ..config.clone() }, api, store, tasks)
        })))
    }

    /// Returns the check with which the trial of an upgrade requires the uplink, or `None` without `--hub`.
    pub fn check(&self) -> Option<::upgrade::HubCheck> {
        let hub = Some(self.hub.clone()).filter(|hub| !hub.is_empty())?;
        Some(Box::new(move |client| {
            let hub = hub.clone();
            async move { fleet_site::check_hub(&hub, &client).await }.boxed()
        }))
    }
}
