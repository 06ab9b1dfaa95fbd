//! `coracle site`: changes what the sites of a hub follow, and gives kubectl access to one.

use std::collections::HashSet;

use api_client::RequestError;
use clap::{Args, Subcommand};
use cli_base::{
    CliError,
    cluster::{ClusterOptions, invalid},
    output::{print_hint, print_line},
    values,
};
use component_base::{Entropy, OsEntropy};
use fleet::{Channel, LOCAL_HOLD, LOCAL_STATE, Site, SiteTemplate, protocol::PROXY_PATH};
use k8s_openapi::{
    api::core::v1::ConfigMap, apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
    config::Kubeconfig,
    runtime::wait::{await_condition, conditions::is_crd_established},
};
use oci::Digest;
use serde_json::{Value, json};

use crate::{ClientError, push::registry};

const MANAGER: &str = "coracle";
const ESTABLISH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Subcommands of `coracle site`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Command {
    /// Make sites follow a channel, in place of any other tag of its name
    Follow {
        /// Channel, as NAME:TAG
        channel: Channel,
        #[command(flatten)]
        sites: Selection,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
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
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with = "names")]
    selector: Option<String>,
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
            Self::Follow { channel, sites, cluster } => {
                let follow = |site: &Site| {
                    let others = site.spec.channels.iter().filter(|other| other.name != channel.name);
                    json!({"channels": Vec::from_iter(others.chain([&channel]))})
                };
                let client = cluster.client()?;
                sites.patch(&client, follow, &format!("follows {channel}")).await?;

                if let Ok(None) = registry(&client).repository(&channel.name).find(&channel.tag).await {
                    print_hint(&format!("warning: {channel} has no version yet"));
                }
                Ok(())
            }
            Self::Hold(hold) if hold.on_site => hold_on_site(&hold.cluster.client()?, true).await,
            Self::Resume(hold) if hold.on_site => hold_on_site(&hold.cluster.client()?, false).await,
            Self::Hold(hold) => hold.sites.patch(&hold.cluster.client()?, |_| json!({"hold": true}), "is held").await,
            Self::Resume(hold) => {
                let resume = |_: &Site| json!({"hold": false, "retry": OsEntropy.uuid()});
                hold.sites.patch(&hold.cluster.client()?, resume, "is resumed").await
            }
            Self::Kubeconfig { name, cluster } => print_kubeconfig(&cluster, &name).await,
        }
    }
}

impl Selection {
    /// Merges the result of `spec` into each site's. No site is changed if one of the names is unknown.
    async fn patch(&self, client: &Client, spec: impl Fn(&Site) -> Value, result: &str) -> Result<(), ClientError> {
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
}

/// Makes the cluster a hub, and checks that it would accept the Sites of a token. A site enrolls unattended.
pub(crate) async fn prepare_hub(client: &Client, template: &SiteTemplate) -> Result<(), ClientError> {
    let mut names = HashSet::new();
    if let Some(second) = template.channels.iter().find(|channel| !names.insert(&channel.name)) {
        return Err(
            CliError::Usage(format!("--channel names {} twice; a site follows one tag of it", second.name)).into()
        );
    }

    install_crd(client).await?;

    let site = template.manifest(&format!("dry-run-{}", OsEntropy.uuid()), &Digest::of(b"").to_string());
    let name = site["metadata"]["name"].as_str().unwrap_or_default();
    Api::<Site>::all(client.clone()).patch(name, &PatchParams::apply(MANAGER).dry_run(), &Patch::Apply(&site)).await?;
    Ok(())
}

async fn install_crd(client: &Client) -> Result<(), ClientError> {
    let api = Api::<CustomResourceDefinition>::all(client.clone());
    let crd: Value = serde_json::from_str(Site::CRD).expect("the embedded CRD is JSON");
    api.patch(Site::CRD_NAME, &PatchParams::apply(MANAGER).force(), &Patch::Apply(crd)).await?;

    match tokio::time::timeout(ESTABLISH_TIMEOUT, await_condition(api, Site::CRD_NAME, is_crd_established())).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(RequestError::Rejected(error.to_string()).into()),
        Err(_) => Err(CliError::Timeout(ESTABLISH_TIMEOUT).into()),
    }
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

async fn print_kubeconfig(cluster: &ClusterOptions, site: &str) -> Result<(), ClientError> {
    cluster.reject_site()?;
    match Api::<Site>::all(cluster.client()?).get(site).await {
        // A user may have access to a site without access to its object.
        Err(kube::Error::Api(status)) if status.code == 403 => {}
        result => result.map(drop)?,
    }

    let selected = cluster.select()?;
    let path = &selected.path;
    let hub = Kubeconfig::read_from(path).map_err(|error| invalid(path, error))?;
    let name = selected.name.clone().or(hub.current_context.clone());

    let parts = || {
        let context = hub.contexts.iter().find(|named| Some(&named.name) == name.as_ref())?.context.as_ref()?;
        let mut cluster = hub.clusters.iter().find(|named| named.name == context.cluster)?.cluster.clone()?;
        cluster.server = Some(format!("{}{PROXY_PATH}/{site}", cluster.server?.trim_end_matches('/')));
        // Coracle's extension lists the hub's own URLs.
        cluster.extensions = None;
        Some((cluster, hub.auth_infos.iter().find(|named| Some(&named.name) == context.user.as_ref())?))
    };
    let (cluster, user) = parts().ok_or_else(|| invalid(path, "the context, or its cluster or user, is missing"))?;

    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": site, "cluster": cluster}],
        "users": [user],
        "contexts": [{"name": site, "context": {"cluster": site, "user": user.name}}],
        "current-context": site,
    });
    print_line(yaml::to_string(&kubeconfig).map_err(|error| invalid(path, error))?.trim_end());
    Ok(())
}
