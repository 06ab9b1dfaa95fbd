//! Finds the database or key-value store that an app opens under a label. Every command that accesses an app's data starts here.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, Client};
use pod_annotations::{key_value::DEFAULT_STORE, placement::BLOBS_LABEL};

use super::{App, data::Location};
use crate::Error;

/// Returns the location of the database `label`, or `None` if it is deleted with its container.
pub async fn database(client: &Client, app: &App, label: &str) -> Result<Option<Location>, Error> {
    if label == BLOBS_LABEL {
        return Ok(app.data.blobstore.clone());
    }

    let configured = configured(client, app, "sqlite_database", label, "a libSQL server").await?;
    Ok(configured.or_else(|| app.data.sqlite.clone()))
}

/// Returns the location of the key-value store `label`.
pub async fn store(client: &Client, app: &App, label: &str) -> Result<Location, Error> {
    let configured = configured(client, app, "key_value_store", label, "a Redis server").await?;
    Ok(configured.unwrap_or_else(|| match &app.data.key_value {
        Location::AppStore(_) | Location::SpinStore(_) if label != DEFAULT_STORE => Location::NamespaceStore,
        location => location.clone(),
    }))
}

/// Returns the location in the table `KIND.LABEL` of the app's runtime configuration, which overrides the annotation. `server`
/// describes one with a URL.
async fn configured(
    client: &Client,
    app: &App,
    kind: &str,
    label: &str,
    server: &'static str,
) -> Result<Option<Location>, Error> {
    let Some((mount, volume)) = app.data.runtime_config.as_deref() else { return Ok(None) };

    let key = mount.sub_path.as_deref().unwrap_or_default();
    let bytes = if let Some(name) = volume.secret.as_ref().and_then(|source| source.secret_name.as_deref()) {
        let secret = Api::<Secret>::namespaced(client.clone(), &app.namespace).get(name).await?;
        secret.data.unwrap_or_default().remove(key).map(|value| value.0)
    } else if let Some(source) = &volume.config_map {
        let config_map = Api::<ConfigMap>::namespaced(client.clone(), &app.namespace).get(&source.name).await?;
        config_map.data.unwrap_or_default().remove(key).map(String::into_bytes)
    } else {
        None
    };

    // A Pod with an invalid file does not start, and so has no data where the file says.
    let text = fs_utils::text::decode(&bytes.unwrap_or_default()).unwrap_or_default();
    let config: toml::Table = toml::from_str(&text).unwrap_or_default();
    let Some(table) = config.get(kind).and_then(|tables| tables.get(label)) else { return Ok(None) };
    if table.get("url").is_some() {
        return Ok(Some(Location::Server(server)));
    }
    Ok(table.get("path").and_then(toml::Value::as_str).map(|path| Location::File(path.to_owned())))
}
