//! The copy that a restore keeps of the database that it replaces.

use std::sync::Arc;

use cli_base::output::print_hint;
use component_base::errors::printable;
use rollout::database::{Catalog, LOCK_TIMEOUT};
use sqlite_client::{Database, WriteLock};

use super::{SqlError, owner};

/// Returns the name or label for the copy of `database`, from a time in RFC 3339 format. They sort by that time.
pub fn name(database: &str, time: &str) -> String {
    format!("{database}.replaced-{}", time.replace(|character: char| !character.is_ascii_digit(), ""))
}

/// Locks `copy`, and saves most pages of `database` before its writers are blocked. An earlier attempt may have done that already.
///
/// The caller completes the copy under the lock of `database`, so that each write is in it or follows the replacement.
pub async fn prefill(database: &Arc<Database>, copy: &Arc<Database>) -> Result<WriteLock, SqlError> {
    let mut saved = copy.lock(LOCK_TIMEOUT).await?;
    if saved.snapshot().size() == 0 {
        saved.prefill(database.snapshot().await?).await?;
    }
    Ok(saved)
}

/// Prints the commands that read and delete the copy `APP/LABEL`.
pub fn print_location(catalog: &Catalog, copy: &str) {
    let (app, label) = copy.split_once('/').unwrap_or_default();
    let arguments = format!("{}{app} --database {label} -n {}", owner::PREFIX, catalog.namespace());
    print_hint(&printable(&format!(
        "The discarded writes are in `coracle sql {arguments}`, until `coracle sql delete {arguments}`"
    )));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_of_a_replaced_database_is_stable() {
        assert_eq!(name("default", "2026-12-31T12:00:00.123Z"), "default.replaced-20261231120000123");
    }
}
