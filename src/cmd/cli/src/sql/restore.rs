//! Replaces a database with its copy in a snapshot. The copy is exported to a file, and then imported like any other.

use indicatif::HumanBytes;

use super::{Catalog, SqlError, import};
use crate::{
    CliError,
    apps::Scope,
    context::print_hint,
    snapshot::{Part, RestoreOptions, blocking, scratch_dir},
};

pub async fn run(catalog: &Catalog, scope: &Scope, name: &str, options: &RestoreOptions) -> Result<(), CliError> {
    let mut selection = options.select(scope.cluster.data_dir(), Part::GuestData).await?;
    let data = selection.guest_data(&scope.cluster.client()?, &scope.namespace()).await?;

    let scratch = scratch_dir()?;
    let file = scratch.path().join("database");
    let exporting = {
        let name = name.to_owned();
        let file = file.clone();
        blocking(move || data.export_database(&name, &file))
    };
    exporting.await?;
    selection.discard_unpacked();

    let exists = match catalog.size(name).await {
        Ok(_) => true,
        Err(SqlError::NotFound { .. }) => false,
        Err(error) => return Err(error.into()),
    };
    if exists {
        selection.confirm(format!("database {name}")).await?;
    }

    let size = import::run(&catalog.open(name), name, &file, exists || options.yes).await?;
    print_hint(&format!("restored database {name} ({})", HumanBytes(size)));
    Ok(())
}
