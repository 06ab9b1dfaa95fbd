//! `coracle sql delete`.

use indicatif::HumanBytes;
use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, ResourceExt, api::ListParams};
use pod_annotations::SQLITE_MIGRATIONS;
use sqlite_client::migrations::{DATABASE, is_copy_label};

use super::{Catalog, LOCK_TIMEOUT, SqlError, schema_record};
use crate::{
    CliError,
    apps::{
        Scope,
        data::{Data, Location, annotations},
    },
    output::{print_hint, printable},
    prompt::confirm,
};

/// Deletes the database `APP/LABEL`, and its copies from before migrations, which cannot be restored without it.
pub(super) async fn run(catalog: &Catalog, scope: &Scope, name: String, is_confirmed: bool) -> Result<(), CliError> {
    let size = catalog.size(&name).await?;
    let (app, label) = name.split_once('/').unwrap_or_default();
    let labels = catalog.labels(app).await?.into_keys().filter(|other| other != label);
    let (copies, others): (Vec<String>, Vec<String>) = labels.partition(|other| is_copy_label(label, other));

    let also = if copies.is_empty() { String::new() } else { format!(" and its copy {}", copies.join(", ")) };
    if !is_confirmed && !confirm(&format!("Delete database {name} ({}){also}?", HumanBytes(size))) {
        return Err(SqlError::NotConfirmed { action: "delete", name }.into());
    }

    let mut lock = catalog.open(&name).lock(LOCK_TIMEOUT).await.map_err(SqlError::from)?;
    let had_schema_file = schema_record::exists(lock.snapshot());
    lock.begin_commit(0).finish().await.map_err(SqlError::from)?;
    drop(lock);
    print_hint(&format!("deleted database {name}"));
    for copy in copies {
        catalog.delete(&format!("{app}/{copy}")).await?;
        print_hint(&format!("deleted its copy {app}/{copy}"));
    }

    if had_schema_file {
        print_hint(
            "warning: the app's schema file runs again when its next Pod starts; restart the app before you load or import data",
        );
    }
    if label == DATABASE {
        warn_of_migrations(scope, app).await?;
        if !others.is_empty() {
            print_hint("The app's other databases stay. To delete them:");
        }
        for other in others {
            print_hint(&printable(&format!("  {}", command(app, &other, &scope.namespace()))));
        }
    }
    Ok(())
}

/// Returns the command that deletes a database.
pub(crate) fn command(app: &str, label: &str, namespace: &str) -> String {
    format!("coracle sql delete {app} --database {label} -n {namespace}")
}

/// Names the Deployments that have migrations for the deleted database, if the user may list them.
async fn warn_of_migrations(scope: &Scope, app: &str) -> Result<(), CliError> {
    let namespace = scope.namespace();
    let api = Api::<Deployment>::namespaced(scope.cluster.client()?, &namespace);
    for deployment in api.list(&ListParams::default()).await.map(|list| list.items).unwrap_or_default() {
        let name = deployment.name_any();
        let template = deployment.spec.unwrap_or_default().template;
        if deployment.metadata.deletion_timestamp.is_none()
            && annotations(&template).contains_key(SQLITE_MIGRATIONS.key)
            && Data::of(&template, &name).sqlite == Some(Location::Replicated(app.to_owned()))
        {
            print_hint(&format!(
                "warning: {name} has no tables until `coracle restart {name} -n {namespace}` runs all its migrations again"
            ));
        }
    }
    Ok(())
}
