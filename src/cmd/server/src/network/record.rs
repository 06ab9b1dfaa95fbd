//! `network.json`, a server's copy of the network configuration. It is available before the store has a quorum.

use std::{fs, io, path::Path};

use cluster_network::Datapath;
use fs_utils::{files, repairs};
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

/// A record and its checksum. A flipped bit in a CIDR or the domain can leave the file valid.
#[derive(Serialize, Deserialize)]
struct Checked {
    #[serde(flatten)]
    record: Record,
    /// The CRC-32C of the record's compact JSON. Earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksum: Option<u32>,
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
        match fs::read(&path).and_then(|bytes| Self::decode(&bytes)) {
            Ok(record) => Some(record),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
                repairs::record(&path, error, "used the cluster info instead");
                None
            }
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to read the network configuration");
                None
            }
        }
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let Checked { record, checksum } = serde_json::from_slice(bytes)?;
        if checksum.is_some() && checksum != Some(record.checksum()?) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its checksum does not match"));
        }
        Ok(record)
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        // For the userspace datapath, the file stays what all earlier releases wrote.
        let checksum = (self.network.cluster.datapath() == Datapath::Kernel).then_some(self.checksum()?);
        Ok(serde_json::to_vec_pretty(&Checked { record: self.clone(), checksum })?)
    }

    fn checksum(&self) -> io::Result<u32> {
        Ok(crc32c::crc32c(&serde_json::to_vec(self)?))
    }

    /// Replaces the record in `dir` atomically.
    pub fn write(&self, dir: &Path) -> Result<(), ServerError> {
        let path = dir.join(FILE);
        let written = self.encode().and_then(|bytes| files::write_private(&path, &bytes));
        written.map_err(|source| ServerError::File { path, source })
    }

    /// Like [`Self::write`], for a configuration that the store has too. The server must start on a full disk.
    pub fn write_or_warn(&self, dir: &Path) {
        if let Err(error) = self.write(dir) {
            tracing::warn!(%error, "failed to record the network configuration");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flipped_bit_never_changes_the_record() {
        let sample = br#"{"clusterCidr":"10.32.0.0/12","nodeMask":24,"serviceCidr":"10.96.0.0/16","domain":"a.local"}"#;
        let record = Record::decode(sample).unwrap();
        let encoded = record.encode().unwrap();
        assert_eq!(Record::decode(&encoded).unwrap(), record);

        for bit in 0..encoded.len() * 8 {
            let mut flipped = encoded.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::decode(&flipped).ok().is_none_or(|decoded| decoded == record), "bit {bit}");
        }
    }
}
