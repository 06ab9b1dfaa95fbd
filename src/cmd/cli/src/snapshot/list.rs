//! `coracle snapshot list`.

use std::path::PathBuf;

use clap::Args;
use cli_base::output::{Output, print_hint, print_line};
use component_base::{blocking, errors::printable};
use indicatif::HumanBytes;
use serde_json::{Value, json};
use server::snapshot::{self, Entry, Header, SnapshotError};

use super::LocalServer;
use crate::HostError;

#[derive(Debug, Args)]
pub struct List {
    /// A directory, a single snapshot, or the s3:// URL of either. Defaults to the snapshot directory of the server on
    /// this host
    path: Option<PathBuf>,
    /// Read each snapshot in full, and fail if one does not match its checksum
    #[arg(long)]
    verify: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    server: LocalServer,
}

impl List {
    pub async fn run(self) -> Result<(), HostError> {
        let entries = match self.server.bucket(self.path.as_deref())? {
            Some(bucket) => bucket.list(self.verify).await?,
            None => self.files().await?,
        };

        match self.output {
            Output::Json => {
                print_line(&json!({"snapshots": entries.iter().map(to_json).collect::<Vec<_>>()}).to_string())
            }
            Output::Table => print_table(&entries),
        }

        for warning in snapshot::volume_warnings(&entries) {
            print_hint(&printable(&format!("warning: {warning}")));
        }

        // An archived snapshot is not corrupt. It fails the verification only if no other could be verified.
        let has_readable = entries.iter().any(|entry| entry.header.is_ok());
        let errors = entries.iter().filter_map(|entry| entry.header.as_ref().err());
        match errors.filter(|error| !(has_readable && matches!(error, SnapshotError::Archived))).count() {
            failed @ 1.. if self.verify => Err(HostError::SnapshotVerification { failed, total: entries.len() }),
            _ => Ok(()),
        }
    }

    async fn files(&self) -> Result<Vec<Entry>, HostError> {
        let mut entries = match &self.path {
            Some(path) => snapshot::list(path)?,
            None => match self.server.snapshot_dir()? {
                dir if dir.try_exists().is_ok_and(|exists| !exists) => Vec::new(),
                dir => snapshot::list(&dir)?,
            },
        };

        for entry in entries.iter_mut().filter(|_| self.verify) {
            let path = entry.path.clone();
            entry.header = blocking::run(move || snapshot::verify(&path)).await;
        }
        Ok(entries)
    }
}

fn to_json(entry: &Entry) -> Value {
    let mut value = entry.header.as_ref().map_or_else(|error| json!({"error": error.to_string()}), |it| json!(it));
    value["path"] = entry.path.to_string_lossy().into();
    value["size"] = entry.size.into();
    if let Some(inventory) = &entry.inventory {
        value["inventory"] = json!(inventory);
    }
    value
}

fn print_table(entries: &[Entry]) {
    print_line(&format!("{:<22}{:<18}{:<12}{:<18}PATH", "CREATED", "REVISION", "SIZE", "KEY"));
    for Entry { path, size, header, .. } in entries {
        let path = printable(&path.to_string_lossy());
        let size = HumanBytes(*size).to_string();
        print_line(&match header {
            Ok(Header { created, revision, key, .. }) => {
                format!("{:<22}{revision:<18}{size:<12}{:<18}{path}", format!("{created:.0}"), key.to_string())
            }
            Err(error) => format!("{:<22}{:<18}{size:<12}{:<18}{path}: {error}", "-", "-", "-"),
        });
    }
}
