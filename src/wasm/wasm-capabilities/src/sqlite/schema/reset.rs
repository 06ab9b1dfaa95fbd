//! Keeps a schema file from emptying a table.
//!
//! Many schema files start with `DROP TABLE IF EXISTS`, so that a developer can reset a database. Such a file also runs when it has
//! changed, or when data was loaded before it ran for the first time.

use sqlite_client::{splitter::tokens, statement::starts_with};

use super::{Connection, Error, Statement, Value, execute};

/// Fails if the statements would reset a table that has rows. The connection must be in their transaction.
pub(super) async fn check(connection: &Connection, statements: &[Statement]) -> Result<(), Error> {
    let resets = Vec::from_iter(reset_statements(statements));
    if resets.is_empty() {
        return Ok(());
    }

    let tables = execute(connection, "SELECT name FROM sqlite_schema WHERE type = 'table'").await?;
    for value in tables.into_iter().flat_map(|row| row.values) {
        let Value::Text(table) = value else { continue };
        let key = words(&table);
        let Some((_, line)) = resets.iter().find(|(name, _)| *name == key) else { continue };

        let quoted = table.replace('"', "\"\"");
        if !execute(connection, &format!("SELECT 1 FROM \"{quoted}\" LIMIT 1")).await?.is_empty() {
            return Err(Error::Reset { line: *line, table });
        }
    }
    Ok(())
}

/// Yields the [`words`] of each table that is dropped if it exists and then created again, and the line of its `DROP`. A table that
/// an earlier statement has read is being rebuilt, and keeps its rows.
fn reset_statements(statements: &[Statement]) -> impl Iterator<Item = (Vec<String>, usize)> {
    const DROP: [&str; 4] = ["DROP", "TABLE", "IF", "EXISTS"];

    let drops = statements.iter().enumerate().filter(|(_, statement)| starts_with(&statement.sql, &DROP));
    drops.filter_map(|(index, drop)| {
        let mut name = Vec::from_iter(words(&drop.sql).into_iter().skip(DROP.len()));
        if name.len() > 1 && name[0] == "main" {
            name.remove(0);
        }
        let has_name =
            |statement: &Statement| !name.is_empty() && words(&statement.sql).windows(name.len()).any(|it| it == name);

        let is_read = |statement: &Statement| tokens(&statement.sql).any(|word| word.eq_ignore_ascii_case("SELECT"));
        let is_copied = statements[..index].iter().filter(|it| is_read(it)).any(has_name);
        let is_created = statements[index..].iter().filter(|it| starts_with(&it.sql, &["CREATE"])).any(has_name);
        (is_created && !is_copied).then_some((name, drop.line))
    })
}

/// Returns the words of `sql` in lower case, without quotes and punctuation.
fn words(sql: &str) -> Vec<String> {
    let unquoted = sql.replace(['\'', '"', '`', '[', ']'], " ").to_ascii_lowercase();
    let is_word = |token: &&str| token.contains(|character: char| character.is_alphanumeric() || character == '_');
    tokens(&unquoted).filter(is_word).map(str::to_owned).collect()
}
