//! The apps that use a database which is replaced or deleted.

use std::time::Duration;

use cli_base::output::print_hint;
use component_base::errors::printable;
use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, Client, ResourceExt, api::ListParams};
use rollout::{
    app::{
        App,
        data::{Location, annotations},
        locate,
    },
    database::Catalog,
    revisions,
    task::release,
    update,
};

use crate::{ClientError, events};

/// The Deployments that use one database.
pub struct Dependents {
    client: Client,
    deployments: Vec<Deployment>,
}

impl Dependents {
    /// Finds those of the database `APP/LABEL`, and makes their release commands due. Call it before the change, so that the next
    /// deployment finishes an interrupted one.
    pub async fn prepare(catalog: &Catalog, database: &str) -> Result<Self, ClientError> {
        let client = catalog.client().clone();
        let namespace = catalog.namespace();
        let (owner, label) = database.split_once('/').unwrap_or_default();
        let replicated = Some(Location::Replicated(owner.to_owned()));
        let all = match Api::<Deployment>::namespaced(client.clone(), namespace).list(&ListParams::default()).await {
            // Access to a namespace's data needs no access to its objects.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                print_hint("warning: failed to list the apps, so their migrations are not checked; deploy them again");
                Vec::new()
            }
            result => result?.items,
        };

        let mut deployments = Vec::new();
        for deployment in all.into_iter().filter(|deployment| deployment.metadata.deletion_timestamp.is_none()) {
            let app = App::from(deployment.clone());
            // An unreadable runtime configuration must not prevent a restore.
            if app.data.sqlite == replicated
                && !locate::database(&client, &app, label).await.is_ok_and(|location| location != replicated)
            {
                deployments.push(deployment);
            }
        }

        let dependents = Self { client, deployments };
        for name in dependents.with_annotation(release::ANNOTATION) {
            release::reset(&events::app_client(dependents.client.clone(), namespace, &name)).await?;
        }
        Ok(dependents)
    }

    /// Returns the names of the apps whose Pod template has `annotation`.
    pub fn with_annotation(&self, annotation: &str) -> Vec<String> {
        let has_annotation = |deployment: &&Deployment| {
            revisions::template(deployment).is_some_and(|template| annotations(template).contains_key(annotation))
        };
        self.deployments.iter().filter(has_annotation).map(ResourceExt::name_any).collect()
    }

    /// Gives the replaced database the schema of each app.
    pub async fn migrate(&self, timeout: u32) -> Result<(), ClientError> {
        for deployment in &self.deployments {
            let name = deployment.name_any();
            let app = events::app_client(self.client.clone(), &deployment.namespace().unwrap_or_default(), &name);
            let migrate = update::migrate(&app, Duration::from_secs(timeout.into()));
            if let Err(error) = events::until_interrupted(&app, migrate).await {
                print_hint(&printable(&format!("The database has been replaced, but may lack the schema of {name}")));
                return Err(error);
            }
        }
        Ok(())
    }
}
