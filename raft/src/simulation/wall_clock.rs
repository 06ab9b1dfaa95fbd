//! Steps the wall clock of the simulation thread, by overriding `clock_gettime` in the test binary.

use std::cell::Cell;

/// A year in seconds.
pub(super) const YEAR: i64 = 365 * 24 * 3600;

thread_local! {
    static OFFSET: Cell<i64> = const { Cell::new(0) };
}

/// Sets this thread's wall clock ahead of the real one by `seconds`. It has no effect without 64-bit glibc.
pub(super) fn set_offset(seconds: i64) {
    OFFSET.set(seconds);
}

#[cfg(all(target_env = "gnu", target_pointer_width = "64"))]
mod glibc {
    use std::{
        ffi::{c_char, c_int, c_void},
        sync::LazyLock,
        time::Duration,
    };

    use component_base::{Clock, SystemClock};
    use storage::Store;

    use super::{OFFSET, YEAR, set_offset};
    use crate::simulation::scenarios::run_scenario;

    const CLOCK_REALTIME: c_int = 0;
    const RTLD_NEXT: isize = -1;

    /// Seconds and nanoseconds.
    type Timespec = [i64; 2];
    type ClockGettime = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;

    unsafe extern "C" {
        fn dlsym(handle: isize, symbol: *const c_char) -> *mut c_void;
    }

    /// # Safety
    /// `time` must be valid for writes.
    #[unsafe(no_mangle)]
    unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
        // SAFETY: glibc exports this symbol, with this signature.
        static REAL: LazyLock<ClockGettime> = LazyLock::new(|| unsafe {
            std::mem::transmute::<*mut c_void, ClockGettime>(dlsym(RTLD_NEXT, c"clock_gettime".as_ptr()))
        });

        // SAFETY: the caller provides a valid pointer.
        let result = unsafe { REAL(clock, time) };
        if result == 0 && clock == CLOCK_REALTIME {
            // SAFETY: the call above has initialized it.
            unsafe { (*time)[0] += OFFSET.get() };
        }
        result
    }

    #[test]
    fn wall_clock_steps_affect_neither_leases_nor_leadership() {
        run_scenario(3, |mut scenario| {
            scenario.form();
            let term = scenario.store(0).progress().term;
            for offset in [YEAR, -YEAR] {
                let granted = scenario.call(0, |store| async move { store.lease_grant(Duration::from_secs(2)).await });
                let lease = granted.expect("there is a quorum");
                let expiry = scenario.now + 2000;
                let before = SystemClock.now().as_second();
                set_offset(offset);
                assert!((SystemClock.now().as_second() - before).abs() > YEAR / 2, "the clock did not step");

                for (time, exists) in [(expiry - 100, true), (expiry + 100, false)] {
                    scenario.step_to(time);
                    assert_eq!(scenario.store(1).keyspace().lease(lease).unwrap().is_some(), exists);
                }
            }
            assert_eq!(scenario.store(0).progress().term, term);
        });
    }
}
