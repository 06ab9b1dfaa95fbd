//! Migration from format 1, which stored each record in a file of the sandbox's directory.
//!
//! ```text
//!   SANDBOX/sandbox.json         the sandbox's record
//!          /stopped              exists once it is stopped
//!          /CONTAINER.json       the container's record
//!          /CONTAINER.started    its start time
//!          /CONTAINER.exit       its exit record
//! ```

use std::{fs, io, path::Path};

use prost::Message;
use serde::de::DeserializeOwned;

use super::{
    ContainerRecord, ExitRecord, SandboxRecord,
    directories::list,
    entry::{Entry, Kind},
};
use crate::state_dir::{StateDirError, io_error};

/// Returns a journal with the records under `dir`, except torn ones.
pub(super) fn to_journal(dir: &Path) -> Result<Vec<u8>, StateDirError> {
    let mut journal = Vec::new();
    for name in list(dir)? {
        let dir = dir.join(&name);
        let sandbox: Option<SandboxRecord> = read_record(&dir.join("sandbox.json"))?;
        let Some(sandbox) = sandbox.filter(|sandbox| sandbox.id == name) else { continue };

        Entry::new(Kind::Sandbox, &name, &sandbox.encode()).encode(&mut journal);
        if dir.join("stopped").exists() {
            Entry::new(Kind::Stopped, &name, &[]).encode(&mut journal);
        }

        for id in list(&dir)?.iter().filter_map(|file| file.strip_suffix(".started")) {
            let file = |extension| dir.join(format!("{id}.{extension}"));
            let record = read_record::<ContainerRecord>(&file("json"))?;
            let Some((record, started_at)) = record.zip(read_record::<i64>(&file("started"))?) else { continue };

            Entry { kind: Kind::Container, id, sandbox: &name, body: &record.encode_to_vec() }.encode(&mut journal);
            Entry::new(Kind::Started, id, &started_at.to_le_bytes()).encode(&mut journal);
            if let Some(exit) = read_record::<ExitRecord>(&file("exit"))? {
                Entry::new(Kind::Exited, id, &exit.encode_to_vec()).encode(&mut journal);
            }
        }
    }
    Ok(journal)
}

/// Returns whether `name`, in a sandbox's directory, is a record file of format 1.
pub(super) fn is_record_file(name: &str) -> bool {
    name == "stopped" || [".json", ".started", ".exit"].iter().any(|extension| name.ends_with(extension))
}

/// Returns `None` if the record is missing or torn.
fn read_record<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateDirError> {
    match fs::read(path) {
        Ok(text) => Ok(serde_json::from_slice(&text).ok()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(io_error("read", path)(error)),
    }
}
