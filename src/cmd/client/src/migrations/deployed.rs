//! A deployed app's replicated database, and the migrations of its Pod templates.

use std::path::Path;

use k8s_openapi::api::{
    apps::v1::Deployment,
    batch::v1::Job,
    core::v1::{ConfigMap, PodTemplateSpec, Secret, Volume, VolumeMount},
};
use kube::{Api, Client, ResourceExt};
use runtime_ipc::sqlite::MIGRATIONS_ANNOTATION;
use sqlite_client::migrations::{self, DATABASE, Migration, MigrationError, Record};

use super::MigrationsError;
use crate::{
    CliError,
    apps::{
        App,
        data::{Location, annotations},
    },
    sql::{Catalog, SqlError, migration_record},
};

/// An app whose database `default` is replicated.
pub struct Deployed {
    pub client: Client,
    pub namespace: String,
    pub name: String,
    /// `None` for a Job.
    pub deployment: Option<Deployment>,
    pub template: PodTemplateSpec,
    /// The `APP` in the names of its databases.
    pub owner: String,
    pub catalog: Catalog,
}

impl Deployed {
    /// Fails with instructions if the database is not replicated.
    pub async fn get(client: &Client, namespace: &str, name: &str) -> Result<Self, CliError> {
        let deployment = Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await?;
        let (app, template) = match &deployment {
            Some(deployment) => (App::from(deployment.clone()), deployment.spec.clone().unwrap_or_default().template),
            None => {
                let app = App::get_job(client, namespace, name).await?;
                let job = Api::<Job>::namespaced(client.clone(), namespace).get(name).await?;
                (app, job.spec.unwrap_or_default().template)
            }
        };

        let name = name.to_owned();
        let configured = configured_database(client, namespace, &template).await?;
        if configured.contains_key("url") {
            return Err(MigrationsError::OnLibsql(name).into());
        }
        if let Some(path) = configured.get("path").and_then(toml::Value::as_str) {
            let location = format!("the file {path} (use that name for `default` below)");
            return Err(MigrationsError::OnVolume { app: name, location }.into());
        }
        let owner = match app.data.sqlite {
            Some(Location::Replicated(owner)) => owner,
            Some(other) => return Err(MigrationsError::OnVolume { app: name, location: other.to_string() }.into()),
            None => return Err(MigrationsError::Ephemeral(name).into()),
        };

        let catalog = Catalog::new(client.clone(), namespace.to_owned());
        Ok(Self { client: client.clone(), namespace: namespace.to_owned(), name, deployment, template, owner, catalog })
    }

    /// Returns the full name of one of the app's databases.
    pub fn database(&self, label: &str) -> String {
        format!("{}/{label}", self.owner)
    }

    /// Returns the migrations that one of the app's databases records.
    pub async fn records(&self, label: &str) -> Result<Vec<Record>, SqlError> {
        migration_record::read(&self.catalog.open(&self.database(label)).snapshot().await?)
    }

    /// Returns the migrations of a template. It has none unless they are in a ConfigMap.
    pub async fn files(&self, template: &PodTemplateSpec) -> Result<Vec<Migration>, CliError> {
        let Some(name) = config_map_name(template) else { return Ok(Vec::new()) };
        let config_map = Api::<ConfigMap>::namespaced(self.client.clone(), &self.namespace).get(name).await?;
        Ok(files_of(&config_map)?)
    }
}

/// Returns the name of the ConfigMap that holds a template's migrations.
pub fn config_map_name(template: &PodTemplateSpec) -> Option<&str> {
    let (_, volume) = mounted_at(template, annotations(template).get(MIGRATIONS_ANNOTATION)?)?;
    volume.config_map.as_ref().map(|source| source.name.as_str())
}

/// Returns the migrations of a ConfigMap, in order. kubectl stores a file in UTF-16 as binary data.
pub fn files_of(config_map: &ConfigMap) -> Result<Vec<Migration>, MigrationsError> {
    let location = format!("ConfigMap {}", config_map.name_any());
    let invalid = |reason: String| MigrationsError::Invalid { location: location.clone(), reason };
    let rejected = |error: MigrationError| invalid(error.to_string());
    let text = config_map.data.iter().flatten().map(|(key, value)| (key, value.as_bytes()));
    let binary = config_map.binary_data.iter().flatten().map(|(key, value)| (key, value.0.as_slice()));

    let mut files = Vec::new();
    for (key, bytes) in text.chain(binary).filter(|(key, _)| migrations::is_sql(key) && !key.starts_with('.')) {
        let sql = fs_utils::text::decode(bytes).map_err(|error| invalid(format!("{key}: {error}")))?;
        files.extend(Migration::new(key, &sql).map_err(rejected)?);
    }
    migrations::sort(&mut files).map_err(rejected)?;
    Ok(files)
}

/// Returns the table `sqlite_database.default` of the Spin runtime configuration, which overrides the annotation.
async fn configured_database(
    client: &Client,
    namespace: &str,
    template: &PodTemplateSpec,
) -> Result<toml::Table, CliError> {
    let Some((mount, volume)) = mounted_at(template, spin_app::RUNTIME_CONFIG_PATH) else {
        return Ok(toml::Table::new());
    };

    let key = mount.sub_path.as_deref().unwrap_or_default();
    let bytes = if let Some(name) = volume.secret.as_ref().and_then(|source| source.secret_name.as_deref()) {
        let secret = Api::<Secret>::namespaced(client.clone(), namespace).get(name).await?;
        secret.data.unwrap_or_default().remove(key).map(|value| value.0)
    } else if let Some(source) = &volume.config_map {
        let config_map = Api::<ConfigMap>::namespaced(client.clone(), namespace).get(&source.name).await?;
        config_map.data.unwrap_or_default().remove(key).map(String::into_bytes)
    } else {
        None
    };

    // A Pod with an invalid file does not start, and so has not migrated a database that the file names.
    let text = fs_utils::text::decode(&bytes.unwrap_or_default()).unwrap_or_default();
    let config: toml::Table = toml::from_str(&text).unwrap_or_default();
    let database = config.get("sqlite_database").and_then(|databases| databases.get(DATABASE)?.as_table());
    Ok(database.cloned().unwrap_or_default())
}

fn mounted_at<'a>(template: &'a PodTemplateSpec, path: &str) -> Option<(&'a VolumeMount, &'a Volume)> {
    let spec = template.spec.as_ref()?;
    let mut mounts = spec.containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());
    let mount = mounts.find(|mount| Path::new(&mount.mount_path) == Path::new(path))?;
    Some((mount, spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?))
}
