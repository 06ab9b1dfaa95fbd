//! Reads and writes the Secrets in which a hub stores its [grants](fleet::grants).

use std::collections::BTreeMap;

use cli_base::CliError;
use fleet::{
    SITE_CRD_NAME, Site,
    grants::{Grant, Key, Kind, NAMESPACE, Scope},
};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, PostParams, Preconditions},
};
use rollout::objects::Objects;

use super::check_release;
use crate::{ClientError, events};

/// Returns the scope of a [canonical](super::parse_selector) selector, or else of each named site.
pub async fn scopes(client: &Client, names: &[String], selector: Option<&str>) -> Result<Vec<Scope>, ClientError> {
    check_release(client).await?;
    let api = Api::<Site>::all(client.clone());
    if let Err(kube::Error::Api(status)) = api.list_metadata(&ListParams::default().limit(1)).await
        && status.code == 404
    {
        let message =
            format!("this cluster has no {SITE_CRD_NAME}; on a hub, first run `coracle token create --role site`");
        return Err(CliError::Usage(message).into());
    }

    if let Some(selector) = selector {
        return Ok(vec![Scope::Selector(selector.to_owned())]);
    }
    let mut scopes = Vec::new();
    for name in names {
        scopes.push(Scope::Site { name: name.clone(), uid: api.get(name).await?.uid().unwrap_or_default() });
    }
    Ok(scopes)
}

/// Lists the grants of one kind for the apps or Services of a namespace.
pub async fn list(client: &Client, kind: Kind, namespace: &str) -> kube::Result<Vec<Grant>> {
    let secrets = secrets(client).list(&ListParams::default()).await?;
    Ok(secrets
        .iter()
        .filter_map(Grant::from_secret)
        .filter(|it| it.key.kind == kind && it.key.namespace == namespace)
        .collect())
}

/// Edits the data of a grant, and returns its earlier data. A grant without data is deleted.
pub async fn edit(
    client: &Client,
    key: &Key,
    change: impl Fn(&mut BTreeMap<String, ByteString>),
) -> Result<BTreeMap<String, ByteString>, ClientError> {
    let api = secrets(client);
    let name = key.secret().name_any();
    loop {
        let mut secret = api.get_opt(&name).await?.unwrap_or_else(|| key.secret());
        let before = secret.data.clone().unwrap_or_default();
        let data = secret.data.get_or_insert_default();
        change(data);
        if *data == before {
            return Ok(before);
        }

        let is_empty = data.is_empty();
        let written = match secret.resource_version() {
            None => {
                Objects::new(&events::app_client(client.clone(), NAMESPACE, &name)).create_namespace().await?;
                api.create(&PostParams::default(), &secret).await.map(drop)
            }
            resource_version if is_empty => {
                let preconditions = Preconditions { uid: None, resource_version };
                api.delete(&name, &DeleteParams::default().preconditions(preconditions)).await.map(drop)
            }
            Some(_) => api.replace(&name, &PostParams::default(), &secret).await.map(drop),
        };
        match written {
            // Another command has made progress, so this needs no backoff.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => return Ok(result.map(|()| before)?),
        }
    }
}

fn secrets(client: &Client) -> Api<Secret> {
    Api::namespaced(client.clone(), NAMESPACE)
}
