//! Compiles a CRD's schemas on first use, and drops the result once it is idle.
//!
//! A compiled schema is over ten times as large as its JSON, and providers such as Crossplane install hundreds of CRDs
//! of which a cluster uses few.

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use apimachinery::schema::{Schema, custom::compile};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use super::Rules;

/// A compiled schema is dropped after one to two such periods without use.
const IDLE_PERIOD: Duration = Duration::from_secs(60);

/// The `openAPIV3Schema` of one version of a CRD.
pub struct LazySchema {
    /// The JSON, which shares its memory with the watch cache.
    source: Option<Bytes>,
    /// The CRD's `spec.preserveUnknownFields`.
    preserves_unknown: bool,
    digest: [u8; 32],
    compiled: Mutex<Weak<CompiledSchema>>,
    pool: Arc<SchemaPool>,
}

/// A schema compiled for pruning, defaulting and validation.
#[derive(Debug)]
pub struct CompiledSchema {
    /// The structural schema.
    pub schema: Schema,
    /// The CEL rules (`x-kubernetes-validations`), if there are any.
    pub rules: Option<Rules>,
    was_used: AtomicBool,
}

impl LazySchema {
    pub(super) fn new(source: Option<Bytes>, preserves_unknown: bool, pool: Arc<SchemaPool>) -> Self {
        let digest = Sha256::new_with_prefix([u8::from(preserves_unknown)]);
        let digest = digest.chain_update(source.as_deref().unwrap_or_default()).finalize().into();
        Self { source, preserves_unknown, digest, compiled: Mutex::default(), pool }
    }

    /// Returns a hash that identifies the schema.
    pub fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// Decodes the schema. The result is not cached.
    pub fn decode(&self) -> Option<Value> {
        serde_json::from_slice(self.source.as_deref()?).ok()
    }

    /// Returns the compiled schema, compiling it unless it was used recently.
    pub fn compiled(&self) -> Arc<CompiledSchema> {
        let mut shared = self.compiled.lock();
        if let Some(compiled) = shared.upgrade() {
            compiled.was_used.store(true, Ordering::Relaxed);
            return compiled;
        }

        let any = || json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let definition = self.decode().unwrap_or_else(any);
        let compiled = Arc::new(CompiledSchema {
            schema: compile(&definition, self.preserves_unknown),
            rules: Rules::from_schema(&definition),
            was_used: AtomicBool::new(true),
        });

        *shared = Arc::downgrade(&compiled);
        self.pool.schemas.lock().push(compiled.clone());
        self.pool.added.notify_one();
        compiled
    }
}

impl PartialEq for LazySchema {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Eq for LazySchema {}

impl fmt::Debug for LazySchema {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("LazySchema").field(&hex::encode(self.digest)).finish()
    }
}

/// Owns the compiled schemas that are in use.
#[derive(Debug, Default)]
pub struct SchemaPool {
    schemas: Mutex<Vec<Arc<CompiledSchema>>>,
    added: Notify,
}

impl SchemaPool {
    /// Drops idle schemas forever. It sets no timer while the pool is empty.
    pub async fn evict_idle(&self) {
        loop {
            while self.is_empty() {
                self.added.notified().await;
            }
            tokio::time::sleep(IDLE_PERIOD).await;
            self.schemas.lock().retain(|schema| schema.was_used.swap(false, Ordering::Relaxed));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.schemas.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn schema_stays_compiled_only_while_in_use() {
        let pool = Arc::new(SchemaPool::default());
        let evicting = pool.clone();
        tokio::spawn(async move { evicting.evict_idle().await });
        let source = r#"{"type": "object", "properties": {"spec": {"type": "string"}}}"#;
        let lazy = LazySchema::new(Some(source.into()), false, pool.clone());
        assert!(pool.is_empty());

        let first = Arc::downgrade(&lazy.compiled());
        for _ in 0..10 {
            tokio::time::sleep(IDLE_PERIOD / 2).await;
            assert!(first.ptr_eq(&Arc::downgrade(&lazy.compiled())));
        }

        tokio::time::sleep(IDLE_PERIOD * 3).await;
        assert!(first.upgrade().is_none());
        assert!(lazy.compiled().schema.field("spec").is_some());
    }
}
