//! A trigger's access to the instance pool of its component.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use super::{admission::Admitter, pool::InstancePool};

/// The name and value of an environment variable.
pub(super) type Variable = (&'static str, String);

/// The pool that the triggers of one component share.
pub(crate) struct SharedPool {
    pub(super) instances: Arc<InstancePool<Admitter>>,
    /// The variable that a trigger needs. All instances get it, because guests read their environment only once.
    pub(super) variable: OnceLock<Variable>,
}

impl SharedPool {
    pub(super) fn new(admitter: &Admitter) -> Arc<Self> {
        let executor = admitter.invoker.container.executors.http.clone();
        Arc::new(Self { instances: InstancePool::new(admitter.clone(), executor), variable: OnceLock::new() })
    }
}

/// Tracks whether one handler works in a reused instance. Some JavaScript engines, for example, serve one request only.
pub(crate) struct Reuse {
    pub(super) pool: Arc<SharedPool>,
    is_disabled: AtomicBool,
    has_worked: AtomicBool,
}

impl Reuse {
    pub(super) fn new(pool: Arc<SharedPool>) -> Self {
        Self { pool, is_disabled: AtomicBool::new(false), has_worked: AtomicBool::new(false) }
    }

    pub(super) fn is_enabled(&self) -> bool {
        !self.is_disabled.load(Ordering::Relaxed)
    }

    /// Returns whether a reused instance has ever responded.
    pub fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    pub fn record_success(&self) {
        if !self.has_worked() {
            self.has_worked.store(true, Ordering::Relaxed);
        }
    }

    /// Records that reuse is to blame for a failure, which disables it unless it has ever worked.
    pub fn record_failure(&self) {
        if !self.has_worked() && !self.is_disabled.swap(true, Ordering::Relaxed) {
            let container = &self.pool.instances.resources.invoker.container;
            container.report("a reused instance failed; each request now gets a new instance");
        }
    }
}
