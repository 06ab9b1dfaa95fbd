//! A deployed app's replicated database, and the migrations of its Pod templates.

use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{ConfigMap, PodTemplateSpec},
};
use kube::{Api, Client, ResourceExt};
use pod_annotations::{SQLITE_MIGRATIONS, sqlite::CLUSTER};
use sqlite_client::migrations::{self, DATABASE, Migration, MigrationError, Record};

use super::{MigrationsError, record};
use crate::{
    Error,
    app::{
        App,
        data::{Location, annotations, mounted_at},
        locate,
    },
    database::{Catalog, DatabaseError},
};

/// An app whose database `default` is replicated.
#[expect(missing_docs, reason = "those are the fields of `App`")]
pub struct Deployed {
    pub client: Client,
    pub namespace: String,
    pub name: String,
    pub kind: &'static str,
    /// `None` for any other kind.
    pub deployment: Option<Deployment>,
    pub template: PodTemplateSpec,
    /// The `APP` in the names of its databases.
    pub owner: String,
    pub catalog: Catalog,
}

impl Deployed {
    /// Returns the argument of `coracle sql` for its databases, which also `delete` accepts.
    pub fn sql_argument(&self) -> String {
        if self.owner == self.name { self.name.clone() } else { format!("{CLUSTER}:{}", self.owner) }
    }

    /// Fails with instructions if the database is not replicated.
    pub async fn get(client: &Client, namespace: &str, name: &str) -> Result<Self, Error> {
        if let Some(deployment) = Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await? {
            return Self::of_deployment(client, deployment).await;
        }

        Self::new(client, App::get(client, namespace, name).await?, None).await
    }

    /// Like [`Self::get`], for a Deployment that need not exist yet.
    pub async fn of_deployment(client: &Client, deployment: Deployment) -> Result<Self, Error> {
        Self::new(client, App::from(deployment.clone()), Some(deployment)).await
    }

    async fn new(client: &Client, app: App, deployment: Option<Deployment>) -> Result<Self, Error> {
        let name = app.name.clone();
        let on_volume = |location| MigrationsError::OnVolume { app: name.clone(), location };
        let owner = match locate::database(client, &app, DATABASE).await? {
            Some(Location::Replicated(owner)) => owner,
            Some(Location::Server(_)) => return Err(MigrationsError::OnLibsql(name).into()),
            Some(file @ Location::File(_)) => {
                return Err(on_volume(format!("{file} (use that name for `default` below)")).into());
            }
            Some(other) => return Err(on_volume(other.to_string()).into()),
            None => return Err(MigrationsError::Ephemeral(name).into()),
        };

        let App { namespace, kind, template, .. } = app;
        let catalog = Catalog::new(client.clone(), namespace.clone());
        Ok(Self { client: client.clone(), namespace, name, kind, deployment, template, owner, catalog })
    }

    /// Returns the full name of one of the app's databases.
    pub fn database(&self, label: &str) -> String {
        format!("{}/{label}", self.owner)
    }

    /// Returns the migrations that one of the app's databases records.
    pub async fn records(&self, label: &str) -> Result<Vec<Record>, DatabaseError> {
        record::read(&self.catalog.open(&self.database(label)).snapshot().await?)
    }
}

/// Returns the migrations of a template. It has none unless they are in a ConfigMap.
pub async fn read_files(client: &Client, namespace: &str, template: &PodTemplateSpec) -> Result<Vec<Migration>, Error> {
    let Some(name) = config_map_name(template) else { return Ok(Vec::new()) };
    let config_map = Api::<ConfigMap>::namespaced(client.clone(), namespace).get(name).await?;
    Ok(files_of(&config_map)?)
}

/// Returns the name of the ConfigMap that holds a template's migrations.
pub fn config_map_name(template: &PodTemplateSpec) -> Option<&str> {
    let (_, volume) = mounted_at(template, annotations(template).get(SQLITE_MIGRATIONS.key)?)?;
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
