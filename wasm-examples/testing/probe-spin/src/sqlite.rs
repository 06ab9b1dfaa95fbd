//! SQLite, with a table `t (x UNIQUE)` that the test provides.

use spin_sdk::sqlite::{Connection, Value, wit::sqlite as v3};

use self::legacy::fermyon::{spin::sqlite as v1, spin2_0_0::sqlite as v2};
use crate::Lines;

mod legacy {
    spin_sdk::wit_bindgen::generate!({
        path: "../../../src/wasm/wasm-capabilities/wit/sqlite",
        inline: "package probe:sqlite; world legacy { import fermyon:spin/sqlite; import fermyon:spin/sqlite@2.0.0; }",
        runtime_path: "spin_sdk::wit_bindgen::rt",
        generate_all,
    });
}

const INSERT: &str = "INSERT INTO t VALUES (?) RETURNING x";

pub fn v1() -> Lines {
    let mut out = Vec::new();
    let connection = v1::open("default")?;
    // Handles that belong to other resources must survive this.
    (0..16).filter(|&handle| handle != connection).for_each(v1::close);
    record!(out: v1::execute(connection, INSERT, &[v1::Value::Integer(1)])?.rows[0].values);

    v1::close(connection);
    record!(out: v1::execute(connection, "SELECT 1", &[]).err(), v1::open("../up").err());
    Ok(out)
}

pub fn v2() -> Lines {
    let mut out = Vec::new();
    let connection = v2::Connection::open("default")?;
    record!(out: connection.execute(INSERT, &[v2::Value::Text("two".into())])?.rows[0].values);

    connection.execute("PRAGMA max_page_count = 10", &[])?;
    record!(out: connection.execute(INSERT, &[v2::Value::Blob(vec![0; 1 << 20])]).err());
    Ok(out)
}

pub fn v3() -> Lines {
    let mut out = Vec::new();
    let connection = v3::Connection::open("default")?;
    record!(out: connection.execute(INSERT, &[Value::Real(0.5)])?.columns);
    record!(out: connection.last_insert_rowid(), connection.changes());
    Ok(out)
}

pub async fn v3_async() -> Lines {
    let mut out = Vec::new();
    let connection = Connection::open_default().await?;
    connection.execute(INSERT, [Value::Null]).await?;
    record!(out: connection.last_insert_rowid().await, connection.changes().await);
    record!(out: connection.execute(INSERT, [Value::Integer(1)]).await?.result().await);

    let mut result = connection.execute("SELECT a.x FROM t a, t b, t c, t d ORDER BY a.rowid", []).await?;
    record!(out: result.columns(), result.next().await.map(|row| row.values), result.collect().await?.len());
    Ok(out)
}

/// Adds a row in a transaction that reads before it writes.
pub async fn count() -> Lines {
    let connection = Connection::open_default().await?;
    connection.execute("BEGIN", []).await?.result().await?;
    let count = connection.execute("SELECT * FROM t", []).await?.collect().await?.len() as i64;
    connection.execute(INSERT, [Value::Integer(count)]).await?.result().await?;
    connection.execute("COMMIT", []).await?.result().await?;
    Ok(vec![count.to_string()])
}

/// Lists the names of all tables, and then the values of `t`.
pub async fn dump() -> Lines {
    const SELECT: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' UNION ALL SELECT CAST(x AS TEXT) FROM t";
    let rows = Connection::open_default().await?.execute(SELECT, []).await?.collect().await?;
    Ok(rows.iter().filter_map(|row| row.get::<&str>(0)).map(str::to_owned).collect())
}

pub async fn trap_in_transaction() -> Lines {
    let connection = Connection::open_default().await?;
    connection.execute("BEGIN", []).await?.result().await?;
    connection.execute(INSERT, [Value::Null]).await?.result().await?;
    std::process::abort()
}
