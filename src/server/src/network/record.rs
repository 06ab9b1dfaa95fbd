//! `network.json`, a server's copy of the network configuration. It is available before the store has a quorum.

use std::{fs, io, path::Path};

use fs_utils::files;
use serde::{Deserialize, Serialize};

use super::Network;
use crate::ServerError;

/// The file's name, in the directory of the server's identity.
pub const FILE: &str = "network.json";

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    #[serde(flatten)]
    pub network: Network,
    /// The earlier configuration, from `coracle network migrate` until the server has next started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrating_from: Option<Network>,
}

impl From<Network> for Record {
    fn from(network: Network) -> Self {
        Self { network, migrating_from: None }
    }
}

impl Record {
    /// Reads the record in `dir`. An unreadable one counts as missing, because the cluster info can replace it.
    pub fn read(dir: &Path) -> Option<Self> {
        let path = dir.join(FILE);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(record) => Some(record),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to read the network configuration");
                None
            }
        }
    }

    /// Replaces the record in `dir` atomically.
    pub fn write(&self, dir: &Path) -> Result<(), ServerError> {
        let path = dir.join(FILE);
        let bytes = serde_json::to_vec_pretty(self).map_err(io::Error::from);
        bytes.and_then(|bytes| files::write_private(&path, &bytes)).map_err(|source| ServerError::File { path, source })
    }

    /// Like [`Self::write`], for a configuration that the store has too. The server must start on a full disk.
    pub fn write_or_warn(&self, dir: &Path) {
        if let Err(error) = self.write(dir) {
            tracing::warn!(%error, "failed to record the network configuration");
        }
    }
}
