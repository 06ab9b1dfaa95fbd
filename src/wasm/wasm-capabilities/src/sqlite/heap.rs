//! Charges SQLite's own allocations to the container whose statement makes them.
//!
//! A short statement can allocate any amount of memory, and SQLite's heap limit is process-wide. So its allocator is
//! wrapped, and charges the [`Heap`] that the current thread has entered. SQLite turns a failed allocation into a failed
//! statement. The same check bounds its recursion, since the compiler allocates at every level.
//!
//! A transaction on a replicated database keeps its changed pages and their rollback journal in the heap. So a heap may
//! grow to the container's memory limit, unlike other host buffers.

use std::{cell::RefCell, mem, sync::Arc};

use sqlite_client::with_accounting;

use super::{Error, hooks, inline};
use crate::{
    Host, OutOfMemory,
    charge::{Charge, ChargeError},
};

/// Half of a thread's default stack. The rest is for the callers, and for recursion between two allocations.
const MAX_STACK_BYTES: usize = 1 << 20;

thread_local! {
    static ENTERED: RefCell<Option<Entered>> = const { RefCell::new(None) };
}

struct Entered {
    charge: Charge,
    stack_base: usize,
    error: Option<Error>,
    /// Whether allocations beyond the limit succeed.
    overdraft: bool,
    /// Live bytes that were allocated beyond the limit.
    debt: usize,
}

impl Entered {
    /// Adds `bytes` to a block, which then has `size` bytes.
    fn allocate(&mut self, bytes: usize, size: usize) -> bool {
        let result = match self.stack_base.abs_diff(stack_address()) {
            _ if size > inline::MAX_ALLOCATION_BYTES && hooks::is_inline() => {
                hooks::forbid_commit();
                Err(Error::NotInline)
            }
            ..MAX_STACK_BYTES => self.charge.grow(bytes).map_err(|error| match error {
                // A higher limit does not help on a full node.
                ChargeError::OutOfMemory(OutOfMemory::Node { .. }) => Error::Memory(error),
                _ => Error::HeapLimit(error),
            }),
            _ => Err(Error::TooDeep),
        };
        let Err(error) = result else { return true };

        self.error = Some(error);
        if self.overdraft {
            self.debt += bytes;
        }
        self.overdraft
    }

    fn release(&mut self, bytes: usize) {
        let repaid = self.debt.min(bytes);
        self.debt -= repaid;
        self.charge.shrink(bytes - repaid);
    }
}

/// The memory of one connection.
pub(super) struct Heap {
    host: Arc<dyn Host>,
    charge: Charge,
}

impl Heap {
    pub(super) fn new(host: &Arc<dyn Host>) -> Self {
        Self { host: host.clone(), charge: Charge::up_to_limit(host) }
    }

    /// Returns the bytes taken from the container's limit.
    pub(super) fn reserved(&self) -> usize {
        self.charge.reserved()
    }

    /// Runs `work` with SQLite's allocations charged to this heap. If `work` fails after an allocation did, the error
    /// names the limit.
    pub(super) fn enter<T>(&mut self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let charge = mem::replace(&mut self.charge, Charge::new(&self.host));
        ENTERED.set(Some(Entered { charge, stack_base: stack_address(), error: None, overdraft: false, debt: 0 }));
        let result = with_accounting(resize, work);
        let Some(Entered { charge, error, .. }) = ENTERED.take() else { return result };

        self.charge = charge;
        self.charge.trim();
        result.map_err(|failure| error.unwrap_or(failure))
    }
}

/// Runs `work`, which allocates a bounded amount but panics if that fails. Exceeding the limit is reported afterwards.
pub(super) fn with_overdraft<T>(work: impl FnOnce() -> T) -> Result<T, Error> {
    ENTERED.with_borrow_mut(|entered| entered.iter_mut().for_each(|entered| entered.overdraft = true));
    let output = work();
    let error = ENTERED.with_borrow_mut(|entered| {
        let entered = entered.as_mut()?;
        entered.overdraft = false;
        if entered.debt > 0 { entered.error.take() } else { None }
    });
    error.map_or(Ok(output), Err)
}

/// Accounts for a block that changes its size, and returns whether it may.
fn resize(old: usize, new: usize) -> bool {
    let bytes = old.abs_diff(new);
    let account = |entered: &RefCell<Option<Entered>>| match &mut *entered.borrow_mut() {
        Some(entered) if new > old => entered.allocate(bytes, new),
        Some(entered) => {
            entered.release(bytes);
            true
        }
        None => true,
    };
    ENTERED.try_with(account).unwrap_or(true)
}

#[inline(never)]
fn stack_address() -> usize {
    let local = 0u8;
    std::hint::black_box(&raw const local).addr()
}
