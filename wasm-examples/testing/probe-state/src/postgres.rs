//! The table `items` of [`crate::sqlite`], on the PostgreSQL server at `POSTGRES_URL`.

use std::{env, num::NonZeroU32};

use self::spin::postgres3_0_0::postgres::{Connection, DbValue, ParameterValue};
use crate::{PAYLOAD_BYTES, Result, payload, random_id};

wit_bindgen::generate!({
    path: "../../../src/wasm/wasm-capabilities/wit/rdbms",
    inline: "package probe:postgres; world probe { import spin:postgres/postgres@3.0.0; }",
    world: "probe:postgres/probe",
    generate_all,
});

pub fn create() -> Result<()> {
    let sql = "CREATE TABLE items (id BIGINT PRIMARY KEY, version INTEGER NOT NULL DEFAULT 0, payload BYTEA NOT NULL)";
    open()?.execute(sql, &[])?;
    Ok(())
}

/// Inserts `count` rows from ID `first`, in one transaction.
pub fn load(first: u32, count: u32) -> Result<()> {
    let connection = open()?;
    connection.execute("BEGIN", &[])?;
    for id in first..first + count {
        let row = [ParameterValue::Int64(id.into()), ParameterValue::Binary(payload(id, PAYLOAD_BYTES))];
        connection.execute("INSERT INTO items (id, payload) VALUES ($1, $2)", &row)?;
    }
    connection.execute("COMMIT", &[])?;
    Ok(())
}

/// Updates `count` random rows among the first `rows`, each in its own transaction.
pub fn update(rows: NonZeroU32, count: u32) -> Result<()> {
    let connection = open()?;
    for _ in 0..count {
        let id = ParameterValue::Int64(random_id(rows).into());
        connection.execute("UPDATE items SET version = version + 1 WHERE id = $1", &[id])?;
    }
    Ok(())
}

/// Returns the number of rows and the sum of their versions.
pub fn totals() -> Result<String> {
    let rows = open()?.query("SELECT count(*), sum(version) FROM items", &[])?.rows;
    match rows.concat()[..] {
        [DbValue::Int64(count), DbValue::Int64(versions)] => Ok(format!("{count} {versions}")),
        _ => Err(format!("unexpected totals: {rows:?}").into()),
    }
}

fn open() -> Result<Connection> {
    Ok(Connection::open(&env::var("POSTGRES_URL")?)?)
}
