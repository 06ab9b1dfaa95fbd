//! Replaces a database with its copy in a snapshot. The copy is exported to a file, and then imported like any other.

use cli_base::output::print_hint;
use client::{
    ClientError, RestoreOptions, Scope,
    sql::{SqlError, database_size, restore_file},
};
use component_base::blocking;
use indicatif::HumanBytes;
use rollout::database::Catalog;

use super::selection::{Part, Selection, scratch_dir};
use crate::HostError;

pub async fn restore(catalog: &Catalog, scope: &Scope, name: &str, options: &RestoreOptions) -> Result<(), HostError> {
    let mut selection = Selection::find(options, scope.cluster.data_dir(), Part::GuestData).await?;
    let data = selection.guest_data(&scope.cluster.client()?, &scope.namespace()).await?;

    let scratch = scratch_dir()?;
    let file = scratch.path().join("database");
    let exporting = {
        let name = name.to_owned();
        let file = file.clone();
        blocking::run(move || data.export_database(&name, &file))
    };
    exporting.await?;
    selection.discard_unpacked();

    let exists = match database_size(catalog, name).await {
        Ok(_) => true,
        Err(SqlError::NotFound { .. }) => false,
        Err(error) => return Err(ClientError::from(error).into()),
    };
    if exists {
        selection.confirm(format!("database {name}")).await?;
    }

    let size = restore_file(catalog, name, &file, exists || options.yes).await?;
    print_hint(&format!("restored database {name} ({})", HumanBytes(size)));
    Ok(())
}
