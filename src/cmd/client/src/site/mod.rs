//! `coracle site`: changes what the sites of a hub follow and reach, replaces their hardware, and gives kubectl access to one.

mod follow;
pub(crate) mod grants;
mod hub;
mod kubeconfig;
mod offer;
mod replace;
mod wait;

use apimachinery::selectors::LabelSelector;
use clap::{Args, Subcommand};
use cli_base::{CliError, cluster::ClusterOptions, output::print_line, values};
use component_base::{Entropy, OsEntropy};
use fleet::{LOCAL_HOLD, LOCAL_STATE, Site};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

pub(crate) use self::{
    hub::{check_release, list, prepare_hub},
    wait::{for_secrets, print_messages},
};
use crate::{ClientError, Scope};

const MANAGER: &str = "coracle";

/// Subcommands of `coracle site`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Command {
    /// Make sites follow a channel, in place of any other tag of its name
    Follow(follow::Follow),
    /// Stop following a channel, and optionally remove its apps from the sites
    Unfollow(follow::Unfollow),
    /// Let the apps of sites call a Service of the hub, at http://hub.kube-system/NAMESPACE/SERVICE/
    Offer(offer::Offer),
    /// End the offer of a Service to the same sites that `coracle site offer` was given
    Withdraw(offer::Target),
    /// List the Services of a namespace that are offered to sites
    Offers(Scope),
    /// Revoke a site's hardware, and print a token with which new hardware takes over its name, labels, channels and values
    Replace(replace::Replace),
    /// Keep sites at the versions that they have
    Hold(Hold),
    /// End a hold, and apply the latest versions again, also failed ones
    Resume(Hold),
    /// Print a kubeconfig that reaches a site through the hub, with your credentials for the hub
    Kubeconfig {
        /// Name of the site
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// The sites that a subcommand changes.
#[derive(Debug, Args)]
pub struct Selection {
    /// Names of the sites
    #[arg(value_name = "SITE", value_parser = values::name)]
    names: Vec<String>,
    /// Select the sites by their labels, such as region=north
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with = "names", value_parser = parse_selector)]
    selector: Option<String>,
}

/// Returns the canonical form. An empty selector, as from a shell variable that is not set, would match every site.
pub(crate) fn parse_selector(text: &str) -> Result<String, String> {
    let selector = LabelSelector::parse(text).map_err(|error| error.to_string())?;
    if selector.is_empty() {
        return Err("the selector is empty".to_owned());
    }
    Ok(selector.to_string().replace("==", "="))
}

/// Arguments of `coracle site hold` and `resume`.
#[derive(Debug, Args)]
pub struct Hold {
    #[command(flatten)]
    sites: Selection,
    /// The selected cluster is the site itself. Its hold is separate from the hub's, and needs no connection to that
    #[arg(long, conflicts_with_all = ["names", "selector"])]
    on_site: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::Follow(command) => command.run().await,
            Self::Unfollow(command) => command.run().await,
            Self::Offer(command) => command.run().await,
            Self::Withdraw(target) => offer::withdraw(&target).await,
            Self::Offers(scope) => offer::list(&scope).await,
            Self::Replace(command) => command.run().await,
            Self::Hold(hold) if hold.on_site => hold_on_site(&hold.cluster.client()?, true).await,
            Self::Resume(hold) if hold.on_site => hold_on_site(&hold.cluster.client()?, false).await,
            Self::Hold(hold) => hold.sites.patch(&hold.cluster.client()?, |_| json!({"hold": true}), "is held").await,
            Self::Resume(hold) => {
                let resume = |_: &Site| json!({"hold": false, "retry": OsEntropy.uuid()});
                hold.sites.patch(&hold.cluster.client()?, resume, "is resumed").await
            }
            Self::Kubeconfig { name, cluster } => kubeconfig::print(&cluster, &name).await,
        }
    }
}

impl Selection {
    /// Merges the result of `spec` into each site's. No site is changed if one of the names is unknown.
    async fn patch(&self, client: &Client, spec: impl Fn(&Site) -> Value, result: &str) -> Result<(), ClientError> {
        patch(client, self.read(client).await?, spec, result).await
    }

    async fn read(&self, client: &Client) -> Result<Vec<Site>, ClientError> {
        let api = Api::<Site>::all(client.clone());
        let mut sites = match &self.selector {
            Some(selector) => api.list(&ListParams::default().labels(selector)).await?.items,
            None => Vec::new(),
        };
        for name in &self.names {
            sites.push(api.get(name).await?);
        }
        if sites.is_empty() {
            return Err(
                CliError::Usage("no site is selected; name one, or pass a --selector that matches".to_owned()).into()
            );
        }
        Ok(sites)
    }
}

async fn patch(
    client: &Client,
    sites: Vec<Site>,
    spec: impl Fn(&Site) -> Value,
    result: &str,
) -> Result<(), ClientError> {
    let api = Api::<Site>::all(client.clone());
    for mut site in sites {
        let name = site.name_any();
        loop {
            let patch = json!({"metadata": {"resourceVersion": site.resource_version()}, "spec": spec(&site)});
            match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Err(kube::Error::Api(status)) if status.code == 409 => site = api.get(&name).await?,
                patched => break patched.map(drop)?,
            }
        }
        print_line(&format!("{name} {result}"));
    }
    Ok(())
}

async fn hold_on_site(client: &Client, is_held: bool) -> Result<(), ClientError> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    if api.get_opt(LOCAL_STATE).await?.is_none() {
        return Err(CliError::Usage("this cluster is not a site; on a hub, name the sites instead".to_owned()).into());
    }

    if is_held {
        let hold = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": LOCAL_HOLD}});
        api.patch(LOCAL_HOLD, &PatchParams::apply(MANAGER), &Patch::Apply(hold)).await?;
    } else if api.get_opt(LOCAL_HOLD).await?.is_some() {
        api.delete(LOCAL_HOLD, &DeleteParams::default()).await?;
    }
    print_line(if is_held { "this site is held" } else { "this site is resumed" });
    Ok(())
}
