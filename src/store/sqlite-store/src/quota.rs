//! The sizes of all databases, and the limits on their growth.

use std::collections::HashMap;

use guest_data::Replica;
use sqlite_proto::DATABASE_BYTES_MAX;
use storage::StoreError;

use crate::{
    layout::{HEADS, HeadRecord, JOURNALS, Journal, Keys},
    read,
};

/// Maximum number of databases in a namespace.
const DATABASES_MAX: usize = 1024;

/// The quotas in bytes. 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// The total size of a namespace's databases.
    pub namespace_bytes: u64,
    /// The total size of all databases.
    pub total_bytes: u64,
}

/// The reason that a database may not grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum QuotaError {
    #[error(
        "a replicated database can have up to {} GiB; move it to a libSQL or PostgreSQL server",
        DATABASE_BYTES_MAX >> 30
    )]
    DatabaseSize,
    #[error("quota exceeded: a namespace may have {DATABASES_MAX} databases; delete some with `coracle sql delete`")]
    DatabaseCount,
    #[error("quota exceeded: the databases of a namespace may have {0} bytes; delete data or raise --sqlite-quota")]
    Namespace(u64),
    #[error("quota exceeded: all databases may have {0} bytes; delete data or raise --sqlite-total-quota")]
    Total(u64),
}

/// The size of each database that is not empty. During a transaction, it is the larger of the old and the new size.
#[derive(Default)]
pub(crate) struct Usage {
    /// By namespace UID and database name.
    sizes: HashMap<String, HashMap<String, u64>>,
    total: u64,
}

impl Usage {
    /// Reads all heads and journals. This blocks.
    pub fn load(replica: &Replica) -> Result<Self, StoreError> {
        let mut usage = Self::default();
        for (keys, head) in read::records::<HeadRecord>(replica, HEADS, "")? {
            usage.set(&keys, head.size);
        }
        for (keys, journal) in read::records::<Journal>(replica, JOURNALS, "")? {
            usage.set(&keys, usage.size(&keys).max(journal.size));
        }
        Ok(usage)
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    /// Raises the size of a database to at least `size`. A quota that was lowered below the usage only rejects growth.
    pub fn reserve(&mut self, keys: &Keys, size: u64, limits: Limits) -> Result<(), QuotaError> {
        let old = self.size(keys);
        if size <= old {
            return Ok(());
        }
        if size > DATABASE_BYTES_MAX {
            return Err(QuotaError::DatabaseSize);
        }

        let namespace = self.sizes.get(&keys.uid);
        let exceeds = |used: u64, limit: u64| limit > 0 && used + (size - old) > limit;
        if old == 0 && namespace.map_or(0, HashMap::len) >= DATABASES_MAX {
            return Err(QuotaError::DatabaseCount);
        }
        if exceeds(namespace.map_or(0, |sizes| sizes.values().sum()), limits.namespace_bytes) {
            return Err(QuotaError::Namespace(limits.namespace_bytes));
        }
        if exceeds(self.total, limits.total_bytes) {
            return Err(QuotaError::Total(limits.total_bytes));
        }

        self.set(keys, size);
        Ok(())
    }

    pub fn set(&mut self, keys: &Keys, size: u64) {
        let old = self.size(keys);
        if old == size {
            return;
        }

        self.total = self.total - old + size;
        let namespace = self.sizes.entry(keys.uid.clone()).or_default();
        if size > 0 {
            namespace.insert(keys.database.clone(), size);
            return;
        }

        namespace.remove(&keys.database);
        if namespace.is_empty() {
            self.sizes.remove(&keys.uid);
        }
    }

    fn size(&self, keys: &Keys) -> u64 {
        self.sizes.get(&keys.uid).and_then(|namespace| namespace.get(&keys.database)).copied().unwrap_or(0)
    }
}
