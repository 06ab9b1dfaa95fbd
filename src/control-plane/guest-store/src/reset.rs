//! The guest store's part in the recovery from a permanent loss of quorum.

use std::{collections::BTreeMap, fs};

use raft::Member;
use storage::{DataDir, StoreError};

use crate::replica::group_id;

/// The offline guest store of a surviving server.
pub enum Survivor {
    /// The server has none, or it is the only member.
    Unchanged,
    /// It has other members.
    Member(Box<raft::Survivor>),
    /// It is missing, empty or corrupt.
    Unusable(StoreError),
}

impl Survivor {
    /// Opens the guest store in `data_dir`.
    pub fn open(data_dir: &DataDir) -> Self {
        if !data_dir.has_guest_store() {
            return Self::Unchanged;
        }

        match raft::Survivor::open(&data_dir.guest_database()) {
            Ok(survivor) if survivor.others().is_empty() => Self::Unchanged,
            Ok(survivor) => Self::Member(Box::new(survivor)),
            Err(error) => Self::Unusable(error),
        }
    }

    /// Returns the other members.
    pub fn others(&self) -> Vec<Member> {
        if let Self::Member(survivor) = self { survivor.others() } else { Vec::new() }
    }

    /// Makes server `id` the only member. An unusable store is renamed, and replaced with an empty one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn force_new_cluster(self, data_dir: &DataDir, cluster: &str, id: u64) -> Result<(), StoreError> {
        match self {
            Self::Unchanged => Ok(()),
            Self::Member(survivor) => survivor.force_new_cluster(),
            Self::Unusable(_) => {
                let path = data_dir.guest_database();
                let mut names = (1_u64..).map(|number| path.with_extension(format!("replaced-{number}")));
                let aside = names.find(|name| !name.exists()).expect("a directory has finitely many entries");
                fs::rename(&path, aside).map_err(|error| StoreError::Io(format!("{}: {error}", path.display())))?;
                raft::create(&path, group_id(cluster), id, BTreeMap::from([(id, raft::Server::default())]))
            }
        }
    }
}
