//! Rows of the default SQLite database.

use spin_sdk::sqlite::{Connection, Value};

use crate::Result;

pub async fn write(name: &str, value: &str) -> Result<()> {
    let parameters = [Value::text(name), Value::text(value)];
    Ok(open().await?.execute("REPLACE INTO writes VALUES (?, ?)", parameters).await?.result().await?)
}

pub async fn dump() -> Result<Vec<String>> {
    let rows = open().await?.execute("SELECT 'rows/' || name || '=' || value FROM writes", []).await?.collect().await?;
    Ok(rows.iter().filter_map(|row| row.get::<&str>(0)).map(str::to_owned).collect())
}

async fn open() -> Result<Connection> {
    let connection = Connection::open_default().await?;
    connection.execute("CREATE TABLE IF NOT EXISTS writes (name PRIMARY KEY, value)", []).await?.result().await?;
    Ok(connection)
}
