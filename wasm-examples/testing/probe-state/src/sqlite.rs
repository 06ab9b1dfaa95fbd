//! Operations on the table `items`. A row's ID determines its payload, and each update increments its version.

use std::num::NonZeroU32;

use crate::{
    PAYLOAD_BYTES, Result,
    fermyon::spin2_0_0::sqlite::{Connection, Value},
    payload, random_id,
};

const ROWS_PER_STATEMENT: usize = 256;

/// A connection to the database that holds the table.
pub struct Table(Connection);

impl Table {
    pub fn open(database: &str) -> Result<Self> {
        Ok(Self(Connection::open(database)?))
    }

    pub fn create(&self) -> Result<()> {
        let sql =
            "CREATE TABLE items (id INTEGER PRIMARY KEY, version INTEGER NOT NULL DEFAULT 0, payload BLOB NOT NULL)";
        self.0.execute(sql, &[])?;
        Ok(())
    }

    /// Creates `count` empty tables with an index each, which a new connection must parse.
    pub fn add_tables(&self, count: u32) -> Result<()> {
        for number in 0..count {
            let columns = "id INTEGER PRIMARY KEY, name TEXT NOT NULL, created INTEGER";
            self.0.execute(&format!("CREATE TABLE other_{number} ({columns})"), &[])?;
            self.0.execute(&format!("CREATE INDEX other_{number}_name ON other_{number} (name)"), &[])?;
        }
        Ok(())
    }

    /// Inserts `count` rows from ID `first`, in one transaction.
    pub fn load(&self, first: u32, count: u32) -> Result<()> {
        let ids: Vec<u32> = (first..first + count).collect();
        self.0.execute("BEGIN", &[])?;
        for ids in ids.chunks(ROWS_PER_STATEMENT) {
            self.insert_rows(ids)?;
        }
        self.0.execute("COMMIT", &[])?;
        Ok(())
    }

    /// Inserts `count` rows from ID `first`, each in its own transaction.
    pub fn insert(&self, first: u32, count: u32) -> Result<()> {
        (first..first + count).try_for_each(|id| self.insert_rows(&[id]))
    }

    /// Reads and checks `count` random rows among the first `rows`, each in its own transaction.
    pub fn read(&self, rows: NonZeroU32, count: u32, form: &str) -> Result<()> {
        for _ in 0..count {
            let id = random_id(rows);
            let values = self.select(Value::Integer(id.into()), form)?;
            if !matches!(&values[..], [Value::Blob(bytes)] if *bytes == payload(id, PAYLOAD_BYTES)) {
                return Err(format!("row {id} is missing or has a wrong payload").into());
            }
        }
        Ok(())
    }

    /// Selects a row's payload in one of the forms that ORMs generate.
    fn select(&self, id: Value, form: &str) -> Result<Vec<Value>> {
        match form {
            "plain" => self.query("SELECT payload FROM items WHERE id = ?", &[id]),
            "like" => self.query("SELECT payload FROM items WHERE id = ? AND version LIKE '_%'", &[id]),
            "limit" => self.query("SELECT payload FROM items WHERE id = ? LIMIT ?", &[id, Value::Integer(1)]),
            "transaction" => {
                self.0.execute("BEGIN", &[])?;
                let values = self.select(id, "plain")?;
                self.0.execute("COMMIT", &[])?;
                Ok(values)
            }
            _ => Err("unknown form".into()),
        }
    }

    /// Updates `count` random rows among the first `rows`, each in its own transaction.
    pub fn update(&self, rows: NonZeroU32, count: u32) -> Result<()> {
        for _ in 0..count {
            let id = Value::Integer(random_id(rows).into());
            self.0.execute("UPDATE items SET version = version + 1 WHERE id = ?", &[id])?;
        }
        Ok(())
    }

    /// Runs `count` transactions that each update all of the first `rows`.
    pub fn rewrite(&self, rows: u32, count: u32) -> Result<()> {
        for _ in 0..count {
            self.0.execute("UPDATE items SET version = version + 1 WHERE id < ?", &[Value::Integer(rows.into())])?;
        }
        Ok(())
    }

    /// Returns the number of rows and the sum of their versions.
    pub fn totals(&self) -> Result<String> {
        Ok(format_values(&self.query("SELECT count(*), sum(version) FROM items", &[])?))
    }

    pub fn pragma(&self, name: &str) -> Result<String> {
        Ok(format_values(&self.query(&format!("PRAGMA {name}"), &[])?))
    }

    fn insert_rows(&self, ids: &[u32]) -> Result<()> {
        let sql = format!("INSERT INTO items (id, payload) VALUES {}", vec!["(?, ?)"; ids.len()].join(", "));
        let row = |&id: &u32| [Value::Integer(id.into()), Value::Blob(payload(id, PAYLOAD_BYTES))];
        self.0.execute(&sql, &ids.iter().flat_map(row).collect::<Vec<_>>())?;
        Ok(())
    }

    /// Returns the values of all rows.
    fn query(&self, sql: &str, parameters: &[Value]) -> Result<Vec<Value>> {
        Ok(self.0.execute(sql, parameters)?.rows.into_iter().flat_map(|row| row.values).collect())
    }
}

fn format_values(values: &[Value]) -> String {
    let format = |value: &Value| match value {
        Value::Integer(integer) => integer.to_string(),
        Value::Text(text) => text.clone(),
        value => format!("{value:?}"),
    };
    values.iter().map(format).collect::<Vec<_>>().join(" ")
}
