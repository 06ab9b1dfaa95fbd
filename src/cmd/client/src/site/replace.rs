//! `coracle site replace`.

use bootstrap_token::JoinRole;
use clap::Args;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{print_hint, print_line},
    values,
};
use component_base::{Entropy, OsEntropy};
use fleet::{Replacement, Site, SiteTemplate};
use jiff::SignedDuration;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::json;

use super::check_release;
use crate::{ClientError, prompt::confirm, token};

/// Arguments of `coracle site replace`.
#[derive(Debug, Args)]
pub struct Replace {
    /// Name of the site
    #[arg(value_parser = values::name)]
    name: String,
    /// Lifetime of the token, such as 30m, 24h or 7d; 0 never expires
    #[arg(long, default_value = "7d", value_name = "DURATION", value_parser = values::parse_ttl)]
    ttl: SignedDuration,
    /// Revoke hardware that is still connected without a prompt
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Replace {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let Self { name, ttl, yes, cluster } = self;
        cluster.reject_site()?;
        let client = cluster.client()?;
        check_release(&client).await?;

        let api = Api::<Site>::all(client.clone());
        let site = api.get(&name).await?;
        if site.status.connected && !yes && !confirm(&format!("{name} is connected. Revoke its hardware?")) {
            return Err(CliError::Usage(format!("{name} is connected; pass --yes to revoke its hardware")).into());
        }

        // The token comes first, so that a failure leaves the site as it is.
        let placeholder = oci::Digest::of(OsEntropy.uuid().as_bytes()).to_string();
        let patch = json!({"metadata": {"uid": site.metadata.uid}, "spec": {"certificateDigest": placeholder}});
        let template =
            SiteTemplate { replaces: Some(Replacement { name: name.clone(), placeholder }), ..SiteTemplate::default() };
        let token =
            token::create(client, JoinRole::Site, ttl, format!("replaces site {name}"), None, Some(&template)).await?;
        api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;

        print_line(&token.to_string());
        print_hint(&format!(
            "The old hardware of {name} is revoked. Put this token in the hub-token-file of the new one; it works once"
        ));
        Ok(())
    }
}
