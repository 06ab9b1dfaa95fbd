//! `coracle secret` with `--sites`: stores secrets at a hub, which sends them to its sites.

use std::{collections::BTreeSet, time::Duration};

use apimachinery::selectors::{LabelSelector, Operator};
use clap::Args;
use cli_base::{
    CliError, heading,
    output::{Format, print_hint, print_json, print_line},
};
use fleet::{
    artifact,
    grants::{Key, Kind, Scope},
    references,
};
use k8s_openapi::ByteString;
use kube::Client;
use rollout::secret::store::Changes;
use serde_json::json;

use crate::{
    ClientError,
    channel::{ChannelError, read_version},
    site::{self, grants},
    table::print_table,
};

/// The options that select sites of a hub, instead of its own app.
#[derive(Debug, Args)]
pub struct Sites {
    /// Keep the secret at this hub for these sites: names such as berlin,paris, or a selector such as region=north
    #[arg(long, value_name = "SITES", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = heading::FLEET)]
    sites: Option<String>,
    /// Like --sites, for every site that has no more specific value
    #[arg(long, conflicts_with = "sites", help_heading = heading::FLEET)]
    all_sites: bool,
}

/// The secrets of one app at some sites.
pub struct SiteSecrets {
    pub client: Client,
    pub namespace: String,
    pub app: String,
    pub scopes: Vec<Scope>,
}

impl Sites {
    pub fn is_given(&self) -> bool {
        self.sites.is_some() || self.all_sites
    }

    pub async fn scopes(&self, client: &Client) -> Result<Vec<Scope>, ClientError> {
        let Some(text) = self.sites.as_deref() else { return grants::scopes(client, &[], Some("")).await };
        if text.contains(['=', '!', '(']) {
            let invalid = |reason| CliError::Usage(format!("--sites: {reason}"));
            let selector = site::parse_selector(text).map_err(invalid)?;
            // A name would be taken for the key of a label that must exist.
            if LabelSelector::parse(&selector)
                .is_ok_and(|it| it.requirements().iter().any(|it| it.operator == Operator::Exists))
            {
                return Err(invalid("expected either names or a selector".to_owned()).into());
            }
            return grants::scopes(client, &[], Some(&selector)).await;
        }

        let names = text.split(',').map(|name| cli_base::values::name(name.trim())).collect::<Result<Vec<_>, _>>();
        grants::scopes(client, &names.map_err(|error| CliError::Usage(format!("--sites: {error}")))?, None).await
    }
}

impl SiteSecrets {
    /// Stores `changes`, and waits up to `timeout` for the connected sites.
    pub async fn apply(&self, changes: &Changes, timeout: Duration) -> Result<(), ClientError> {
        for scope in &self.scopes {
            let key = Key {
                kind: Kind::Secrets,
                namespace: self.namespace.clone(),
                name: self.app.clone(),
                scope: scope.clone(),
            };
            let before = grants::edit(&self.client, &key, |data| {
                data.retain(|name, _| !changes.contains_key(name));
                data.extend(
                    changes.iter().filter_map(|(name, value)| Some((name.clone(), ByteString(value.clone()?)))),
                );
            });
            let before = before.await?;

            for (name, value) in changes {
                let outcome = match (before.get(name), value) {
                    (None, None) => {
                        let message = format!(
                            "{} has no secret {name} for {scope}; see `coracle secret list --all-sites`",
                            self.app
                        );
                        return Err(CliError::Usage(message).into());
                    }
                    (Some(_), None) => "deleted",
                    (Some(old), Some(new)) if old.0 == *new => "unchanged",
                    (_, Some(_)) => "set",
                };
                print_line(&format!("{name}: {outcome} for {scope}"));
            }
        }
        if self.is_unused().await {
            let Self { app, namespace, .. } = self;
            print_hint(&format!(
                "warning: no version of these sites has the app {app} in the namespace {namespace} yet"
            ));
            return Ok(());
        }
        site::for_secrets(&self.client, &self.scopes, timeout).await
    }

    /// Whether the sites' versions are known not to read the app's secrets. The user may have no access to the registry.
    async fn is_unused(&self) -> bool {
        let Ok(mut sites) = site::list(&self.client).await else { return false };
        sites.retain(|site| self.scopes.iter().any(|scope| scope.contains(site)));

        let app = (self.namespace.clone(), self.app.clone());
        for channel in BTreeSet::from_iter(sites.iter().flat_map(|site| &site.spec.channels)) {
            match read_version(&self.client, channel).await.map(|version| artifact::unpack(&version.content)) {
                Ok(Ok(objects)) if !references::apps(&objects).contains(&app) => {}
                Err(ChannelError::Empty(_)) => {}
                _ => return false,
            }
        }
        !sites.is_empty()
    }

    /// With the scope of all sites, it lists those of every scope.
    pub async fn print(&self, format: Format) -> Result<(), ClientError> {
        let is_listed =
            |scope: &Scope| self.scopes.iter().any(|it| it == scope || *it == Scope::Selector(String::new()));
        let mut rows = Vec::new();
        for grant in grants::list(&self.client, Kind::Secrets, &self.namespace).await? {
            if grant.key.name == self.app && is_listed(&grant.key.scope) {
                rows.extend(grant.data.keys().map(|name| [name.clone(), grant.key.scope.to_string()]));
            }
        }
        rows.sort();

        if format.is_json() {
            print_json(&rows.iter().map(|[name, sites]| json!({"name": name, "sites": sites})).collect());
        } else {
            print_table(&["NAME", "SITES"], rows);
        }
        Ok(())
    }
}
