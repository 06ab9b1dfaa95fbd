//! Makes a cluster a hub, and reads its Sites.

use std::collections::HashSet;

use api_client::RequestError;
use cli_base::CliError;
use component_base::{Entropy, OsEntropy};
use fleet::{CRDS, Site, SiteTemplate};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{
    Api, Client,
    api::{ListParams, Patch, PatchParams},
    runtime::wait::{await_condition, conditions::is_crd_established},
};
use oci::Digest;
use serde_json::Value;

use super::MANAGER;
use crate::ClientError;

const ESTABLISH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);
/// The end of the version of 0.2.0, whose hub ignores plans, grants and removals.
const OUTDATED_RELEASE: &str = "+coracle.1.0.2.0";

/// Lists the Sites. A cluster that has had no site token yet has none.
pub async fn list(client: &Client) -> kube::Result<Vec<Site>> {
    match Api::<Site>::all(client.clone()).list(&ListParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        result => Ok(result?.items),
    }
}

/// Fails if the hub would ignore a part of the command.
pub async fn check_release(client: &Client) -> Result<(), ClientError> {
    if client.apiserver_version().await?.git_version.ends_with(OUTDATED_RELEASE) {
        return Err(CliError::Usage(
            "the hub runs Coracle 0.2.0; upgrade it first, or use that release's CLI".to_owned(),
        )
        .into());
    }
    Ok(())
}

/// Makes the cluster a hub, and checks that it would accept the Sites of a token. A site enrolls unattended.
pub async fn prepare_hub(client: &Client, template: &SiteTemplate) -> Result<(), ClientError> {
    let mut names = HashSet::new();
    if let Some(second) = template.channels.iter().find(|channel| !names.insert(&channel.name)) {
        return Err(
            CliError::Usage(format!("--channel names {} twice; a site follows one tag of it", second.name)).into()
        );
    }

    for (name, json) in CRDS {
        install_crd(client, name, json).await?;
    }

    let site = template.manifest(&format!("dry-run-{}", OsEntropy.uuid()), &Digest::of(b"").to_string());
    let name = site["metadata"]["name"].as_str().unwrap_or_default();
    Api::<Site>::all(client.clone()).patch(name, &PatchParams::apply(MANAGER).dry_run(), &Patch::Apply(&site)).await?;
    Ok(())
}

async fn install_crd(client: &Client, name: &str, json: &str) -> Result<(), ClientError> {
    let api = Api::<CustomResourceDefinition>::all(client.clone());
    let crd: Value = serde_json::from_str(json).expect("the embedded CRD is JSON");
    api.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(crd)).await?;

    match tokio::time::timeout(ESTABLISH_TIMEOUT, await_condition(api, name, is_crd_established())).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(RequestError::Rejected(error.to_string()).into()),
        Err(_) => Err(CliError::Timeout(ESTABLISH_TIMEOUT).into()),
    }
}
