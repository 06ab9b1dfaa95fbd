//! Charges SQLite's own allocations to the container whose statement makes them.
//!
//! A short statement can allocate any amount of memory, and SQLite's heap limit is process-wide. So its allocator is
//! wrapped, and charges the [`Heap`] that the current thread has entered. SQLite turns a failed allocation into a failed
//! statement. The same check bounds its recursion, since the compiler allocates at every level.

use std::{
    cell::RefCell,
    ffi::{c_int, c_void},
    mem, ptr,
    sync::{Arc, OnceLock},
};

use rusqlite::ffi;

use super::Error;
use crate::{Host, charge::Charge};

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
    fn allocate(&mut self, bytes: usize) -> bool {
        let result = match self.stack_base.abs_diff(stack_address()) {
            ..MAX_STACK_BYTES => self.charge.grow(bytes).map_err(Error::from),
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
        Self { host: host.clone(), charge: Charge::new(host) }
    }

    /// Runs `work` with SQLite's allocations charged to this heap. If `work` fails after an allocation did, the error
    /// names the limit.
    pub(super) fn enter<T>(&mut self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let charge = mem::replace(&mut self.charge, Charge::new(&self.host));
        ENTERED.set(Some(Entered { charge, stack_base: stack_address(), error: None, overdraft: false, debt: 0 }));
        let result = work();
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

/// The wrapped methods of SQLite's default allocator.
struct Allocator {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static DEFAULT: OnceLock<Allocator> = OnceLock::new();

/// Wraps SQLite's allocator.
///
/// # Safety
/// This must be the process's first use of SQLite, and no other thread may use SQLite until it returns.
pub(crate) unsafe fn install() {
    // SAFETY: All fields are nullable, and each option gets the argument type that SQLite documents. SQLite copies them.
    let status = unsafe {
        let mut methods: ffi::sqlite3_mem_methods = mem::zeroed();
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut methods);
        DEFAULT.get_or_init(|| Allocator {
            malloc: methods.xMalloc.expect("SQLite has a default allocator"),
            realloc: methods.xRealloc.expect("xRealloc is mandatory"),
            free: methods.xFree.expect("xFree is mandatory"),
            size: methods.xSize.expect("xSize is mandatory"),
        });

        // The statistics take a process-wide mutex for every allocation.
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0);
        methods.xMalloc = Some(malloc);
        methods.xRealloc = Some(realloc);
        methods.xFree = Some(free);
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods)
    };
    assert_eq!(status, ffi::SQLITE_OK, "SQLite was used before sqlite_file::initialize");
}

unsafe extern "C" fn malloc(size: c_int) -> *mut c_void {
    match DEFAULT.get() {
        // SAFETY: The argument is forwarded unchanged.
        Some(default) if resize(0, size) => unsafe { (default.malloc)(size) },
        _ => ptr::null_mut(),
    }
}

unsafe extern "C" fn realloc(block: *mut c_void, size: c_int) -> *mut c_void {
    let Some(default) = DEFAULT.get() else { return ptr::null_mut() };
    // SAFETY: SQLite passes a live block from `malloc`.
    unsafe { if resize((default.size)(block), size) { (default.realloc)(block, size) } else { ptr::null_mut() } }
}

unsafe extern "C" fn free(block: *mut c_void) {
    let Some(default) = DEFAULT.get() else { return };
    // SAFETY: SQLite passes a live block from `malloc`.
    unsafe {
        resize((default.size)(block), 0);
        (default.free)(block);
    }
}

/// Accounts for a block that changes its size, and returns whether it may.
fn resize(old: c_int, new: c_int) -> bool {
    let bytes = old.abs_diff(new) as usize;
    let account = |entered: &RefCell<Option<Entered>>| match &mut *entered.borrow_mut() {
        Some(entered) if new > old => entered.allocate(bytes),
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
