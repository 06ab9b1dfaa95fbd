//! A container's idle SQLite connections. Reusing one saves opening it, parsing the schema and preparing statements.
//!
//! A pooled connection behaves like a new one. It has compiled only statements that the [authorizer](super::authorizer) lists as
//! stateless, none has failed, its counters are reset, and it holds no transaction, lock or snapshot. A request's first statement checks the schema
//! cookie, and `open` checks that no other process has changed a file. An empty pool has no task or timer.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{Instant, sleep_until},
};

use super::embedded::OpenDatabase;
use crate::{Host, database::IDLE_TIMEOUT};

/// The memory of all idle connections, which stays charged to the container.
pub(super) const MAX_IDLE_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    /// Ordered by expiry.
    idle: VecDeque<IdleConnection>,
    expiry_task_running: bool,
}

struct IdleConnection {
    name: Arc<str>,
    database: OpenDatabase,
    expiry: Instant,
}

impl Pool {
    /// Takes the component's most recently used connection to `name`. If there is none, closes those beyond `capacity`.
    pub(super) fn take(
        &self,
        host: &Arc<dyn Host>,
        name: &str,
        capacity: usize,
        runtime: &Handle,
    ) -> Option<OpenDatabase> {
        let mut state = self.0.lock();
        let is_match = |idle: &IdleConnection| &*idle.name == name && Arc::ptr_eq(&idle.database.session.host, host);
        if let Some(index) = state.idle.iter().rposition(is_match) {
            return state.idle.remove(index).map(|idle| idle.database);
        }

        state.close_oldest_while(runtime, |idle| idle.len() > capacity);
        None
    }

    /// Adds a connection whose session has been reset.
    pub(super) fn put(self: &Arc<Self>, name: Arc<str>, database: OpenDatabase, runtime: &Handle) {
        let mut state = self.0.lock();
        state.idle.push_back(IdleConnection { name, database, expiry: Instant::now() + IDLE_TIMEOUT });
        state.close_oldest_while(runtime, |idle| {
            idle.iter().map(|idle| idle.database.session.memory()).sum::<usize>() > MAX_IDLE_BYTES
        });

        if !std::mem::replace(&mut state.expiry_task_running, true) {
            let pool = Arc::downgrade(self);
            runtime.spawn(async move {
                while let Some(next) = pool.upgrade().and_then(|pool| pool.close_expired()) {
                    sleep_until(next).await;
                }
            });
        }
    }

    #[cfg(test)]
    pub(super) fn idle_count(&self) -> usize {
        self.0.lock().idle.len()
    }

    /// Returns the next expiry, or `None` if the expiry task must exit.
    fn close_expired(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.0.lock();
        state.close_oldest_while(&Handle::current(), |idle| idle.front().is_some_and(|oldest| oldest.expiry <= now));

        let next = state.idle.front().map(|oldest| oldest.expiry);
        if next.is_none() {
            *state = State::default();
        }
        next
    }
}

impl State {
    fn close_oldest_while(&mut self, runtime: &Handle, condition: impl Fn(&VecDeque<IdleConnection>) -> bool) {
        while condition(&self.idle)
            && let Some(oldest) = self.idle.pop_front()
        {
            oldest.database.close(runtime, ());
        }
    }
}
