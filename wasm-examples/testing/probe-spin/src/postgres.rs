//! PostgreSQL. The environment variable `CA` has the server's CA.

use spin_sdk::pg::{Certificate, Connection, OpenOptions, ParameterValue, PgError, QueryError, wit::postgres as v4};

use self::legacy::{
    fermyon::{spin::postgres as v1, spin2_0_0::postgres as v2},
    spin::postgres3_0_0::postgres as v3,
};
use crate::Lines;

mod legacy {
    spin_sdk::wit_bindgen::generate!({
        path: "../../../src/wasm/wasm-capabilities/wit/rdbms",
        inline: "package probe:postgres; world legacy { import fermyon:spin/postgres; import fermyon:spin/postgres@2.0.0; import spin:postgres/postgres@3.0.0; }",
        runtime_path: "spin_sdk::wit_bindgen::rt",
        generate_all,
    });
}

/// Returns one value that every version has, one that 3.0.0 added and one that 4.0.0 added.
const SELECT: &str = "SELECT $1::int8 AS n, date '2001-02-03', 1.50";

const ENCRYPTED: &str = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

pub fn v1(address: &str) -> Lines {
    let mut out = Vec::new();
    let values = [v1::ParameterValue::Uint64(7)];
    record!(out: v1::query(address, SELECT, &values)?.rows, v1::execute(address, SELECT, &values)?);
    record!(out: v1::execute(address, "SELECT 1 / 0", &[]).err());
    Ok(out)
}

pub fn v2(address: &str) -> Lines {
    let mut out = Vec::new();
    let values = [v2::ParameterValue::Uint8(7)];
    let connection = v2::Connection::open(address)?;
    record!(out: connection.query(SELECT, &values)?.rows, connection.execute(SELECT, &values)?);
    record!(out: connection.execute("SELECT 1 / 0", &[]).err());
    Ok(out)
}

pub fn v3(address: &str) -> Lines {
    let mut out = Vec::new();
    let values = [v3::ParameterValue::Int64(7)];
    let connection = v3::Connection::open(address)?;
    record!(out: connection.query(SELECT, &values)?.rows, connection.execute(SELECT, &values)?);
    record!(out: connection.execute("SELECT 1 / 0", &[]).err());
    Ok(out)
}

pub fn v4(address: &str) -> Lines {
    let mut out = Vec::new();
    let values = [ParameterValue::Int64(7)];
    let connection = v4::Connection::open(address)?;
    record!(out: connection.query(SELECT, &values)?.rows, connection.execute(SELECT, &values)?);
    if let Err(PgError::QueryFailed(QueryError::DbError(error))) = connection.execute("SELECT 1 / 0", &[]) {
        record!(out: error.code);
    }

    let builder = v4::ConnectionBuilder::new(&address.replace("disable", "require"));
    builder.set_ca_root(&std::env::var("CA")?)?;
    record!(out: builder.build()?.query(ENCRYPTED, &[])?.rows);
    Ok(out)
}

pub async fn v4_async(address: &str) -> Lines {
    let mut out = Vec::new();
    let connection = Connection::open(address).await?;
    let mut result = connection.query("SELECT generate_series(1, 50000) AS n", []).await?;
    record!(out: result.columns(), result.next().await.and_then(|row| row.get::<i32>("n")));
    let executed = connection.execute(SELECT, [ParameterValue::Int64(7)]).await?;

    // The SDK's `collect` makes one host call per row, which takes seconds on an unoptimised host, so it reads only the end.
    let mut count = 0;
    while count < 48_000 {
        let (_, rows) = result.rows().read(Vec::with_capacity(1000)).await;
        count += rows.len();
    }
    record!(out: executed, count + result.collect().await?.len());

    let options = OpenOptions { ca_root: Some(Certificate::Text(std::env::var("CA")?)) };
    let connection = Connection::open_with_options(address.replace("disable", "require"), options).await?;
    record!(out: connection.query(ENCRYPTED, []).await?.collect().await?[0][0]);
    Ok(out)
}
