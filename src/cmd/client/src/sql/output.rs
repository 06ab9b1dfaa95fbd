//! Prints results as tables or as JSON. Neither form has control characters.

use cli_base::output::{Output, print_json, print_line};
use indicatif::HumanBytes;
use rusqlite::types::Value;
use serde_json::json;
use sqlite_proto::DatabaseInfo;

use super::session::ResultSet;
use crate::table::print_table;

/// Prints the result of a query. In JSON, each result is one line.
pub fn print_result(result: &ResultSet, format: Output) {
    let ResultSet { columns, rows } = result;
    if columns.is_empty() {
        return;
    }

    match format {
        Output::Table => print_table(columns, rows.iter().map(|row| row.iter().map(to_cell).collect::<Vec<_>>())),
        Output::Json => {
            let rows: Vec<Vec<_>> = rows.iter().map(|row| row.iter().map(to_json).collect()).collect();
            print_json(&json!({"columns": columns, "rows": rows}));
        }
    }
}

/// Prints the values of a result with their line breaks, and without a header.
pub fn print_text(result: &ResultSet) {
    for value in result.rows.iter().flatten() {
        match value {
            Value::Text(text) => text.lines().for_each(|line| print_line(&escape(&line.replace('\t', "    ")))),
            value => print_line(&to_cell(value)),
        }
    }
}

pub fn print_databases(databases: &[DatabaseInfo], format: Output) {
    let entries = databases.iter().map(|DatabaseInfo { name, size }| {
        let (app, label) = name.split_once('/').unwrap_or((name, ""));
        (app, label, *size)
    });

    match format {
        Output::Table => {
            let rows = entries.map(|(app, label, size)| [app.into(), label.into(), HumanBytes(size).to_string()]);
            print_table(&["APP", "DATABASE", "SIZE"], rows);
        }
        Output::Json => {
            let entries = entries.map(|(app, label, size)| json!({"app": app, "database": label, "size": size}));
            print_json(&json!({"databases": entries.collect::<Vec<_>>()}));
        }
    }
}

fn to_cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => format!("{real:?}"),
        Value::Text(text) => escape(text),
        Value::Blob(blob) => format!("x'{}'", hex::encode(blob)),
    }
}

fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Null => json!(null),
        Value::Integer(integer) => json!(integer),
        Value::Real(real) if real.is_finite() => json!(real),
        Value::Real(real) => json!({"real": real.to_string()}),
        Value::Text(text) => json!(text),
        Value::Blob(blob) => json!({"hex": hex::encode(blob)}),
    }
}

fn escape(text: &str) -> String {
    let mut replaced = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            replaced.extend(character.escape_default());
        } else {
            replaced.push(character);
        }
    }
    replaced
}
