//! `coracle sql delete`.

use cli_base::output::print_hint;
use component_base::errors::printable;
use indicatif::HumanBytes;
use pod_annotations::SQLITE_MIGRATIONS;
use rollout::{
    database::{Catalog, LOCK_TIMEOUT},
    task::release,
};
use sqlite_client::migrations::{DATABASE, is_copy_label};

use super::{Dependents, SqlError, database_size, schema_record};
use crate::{ClientError, prompt::confirm};

/// Deletes the database `APP/LABEL`, and its copies from before migrations, which cannot be restored without it.
pub(super) async fn run(catalog: &Catalog, name: String, is_confirmed: bool) -> Result<(), ClientError> {
    let size = database_size(catalog, &name).await?;
    let (app, label) = name.split_once('/').unwrap_or_default();
    let labels = catalog.labels(app).await?.into_keys().filter(|other| other != label);
    let (copies, others): (Vec<String>, Vec<String>) = labels.partition(|other| is_copy_label(label, other));

    let also = if copies.is_empty() { String::new() } else { format!(" and its copy {}", copies.join(", ")) };
    if !is_confirmed && !confirm(&format!("Delete database {name} ({}){also}?", HumanBytes(size))) {
        return Err(SqlError::NotConfirmed { action: "delete", name }.into());
    }

    let dependents = if label == DATABASE { Some(Dependents::prepare(catalog, &name).await?) } else { None };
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
        print_hint("warning: the app has no tables until it restarts, and its schema file runs again");
    }
    if let Some(dependents) = dependents {
        let namespace = catalog.namespace();
        for name in dependents.with_annotation(SQLITE_MIGRATIONS.key) {
            print_hint(&format!(
                "warning: {name} has no tables until `coracle restart {name} -n {namespace}` runs all its migrations again"
            ));
        }
        for name in dependents.with_annotation(release::ANNOTATION) {
            print_hint(&format!("warning: {name} has no tables until `coracle deploy` runs its release command again"));
        }

        if !others.is_empty() {
            print_hint("The app's other databases stay. To delete them:");
        }
        for other in others {
            print_hint(&printable(&format!("  {}", command(app, &other, namespace))));
        }
    }
    Ok(())
}

/// Returns the command that deletes a database.
pub(crate) fn command(app: &str, label: &str, namespace: &str) -> String {
    format!("coracle sql delete {app} --database {label} -n {namespace}")
}
