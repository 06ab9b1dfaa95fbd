//! `coracle migrations list`.

use cli_base::output::{Format, print_hint, print_json, print_line};
use component_base::errors::printable;
use indicatif::HumanBytes;
use project::{file::ProjectFile, migrations::Migrations};
use rollout::migrations::deployed::{Deployed, read_files};
use serde_json::{Value, json};
use sqlite_client::migrations::{DATABASE, Migration, MigrationError, Record, Source, State, last_batch, states};

use crate::{ClientError, table::print_table};

/// Compares the database with the project's files, or outside the app's project with those that are deployed.
pub async fn run(app: &Deployed, environment: Option<&str>, format: Format) -> Result<(), ClientError> {
    let files = match project_files(&app.name, environment)? {
        Some(files) => files,
        None => read_files(&app.client, &app.namespace, &app.template).await?,
    };
    let records = app.records(DATABASE).await?;
    let rows = rows(&files, &records);

    let databases = app.catalog.labels(&app.owner).await?;
    let copy = last_batch(&records).first().and_then(|first| {
        let (label, bytes) = databases.get_key_value(&first.copy)?;
        Some((*first, label, *bytes))
    });

    if format.is_json() {
        let copy = copy.map(|(first, label, bytes)| {
            json!({"database": app.database(label), "before": first.name, "time": first.applied_at, "bytes": bytes})
        });
        print_json(&json!({"migrations": rows, "copy": copy}));
        return Ok(());
    }

    let cells = |row: &Value| ["name", "status", "appliedAt"].map(|key| row[key].as_str().unwrap_or("-").to_owned());
    print_table(&["NAME", "STATUS", "APPLIED"], rows.iter().map(cells));
    if let Some((first, label, bytes)) = copy {
        let line = format!("Copy from before {}: {} ({})", first.name, app.database(label), HumanBytes(bytes));
        print_line(&format!("\n{}", printable(&line)));
    }
    for error in rows.iter().filter_map(|row| row["error"].as_str()) {
        print_hint(&format!("warning: {}", printable(error)));
    }
    Ok(())
}

/// Returns the migrations of the current project, if it is that of `app` and has any.
fn project_files(app: &str, environment: Option<&str>) -> Result<Option<Vec<Migration>>, ClientError> {
    let Some(file) = ProjectFile::of_app(app, environment)? else { return Ok(None) };
    let dir = file.settings.migrations.as_ref();
    dir.map(|dir| Ok(Migrations::read(&file.resolve(dir))?.files)).transpose()
}

/// Returns the recorded migrations in the order in which they ran, and then the other files.
fn rows(files: &[Migration], records: &[Record]) -> Vec<Value> {
    let recorded = records.iter().filter(|record| record.source == Source::Coracle);
    let applied = |record: &Record| {
        let time = Some(&record.applied_at).filter(|time| !time.is_empty());
        json!({"name": record.name, "status": "applied", "appliedAt": time})
    };
    let mut rows: Vec<Value> = recorded.map(applied).collect();

    for (file, state) in files.iter().zip(states(files, records)) {
        let position = rows.iter().position(|row| row["name"] == file.name.as_str());
        let index = position.unwrap_or_else(|| {
            rows.push(json!({"name": file.name, "appliedAt": null}));
            rows.len() - 1
        });

        rows[index]["status"] = Value::from(match &state {
            Ok(State::Applied | State::Adoptable) => "applied",
            Ok(State::Pending) => "pending",
            Err(MigrationError::Edited(_) | MigrationError::EditedBeforeImport { .. }) => "edited",
            Err(_) => "conflict",
        });
        if let Err(error) = state {
            rows[index]["error"] = error.to_string().into();
        }
    }
    rows
}
