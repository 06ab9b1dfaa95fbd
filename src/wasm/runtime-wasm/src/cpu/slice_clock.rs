//! Measures the CPU time of time slices.
//!
//! Reading a thread's CPU clock is a syscall, and a short request is a single slice. Elapsed time needs none, and is the same
//! unless the thread is preempted. The CPU clock therefore only caps long slices, and a recent reading is reused.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

/// A preempted slice is overcharged by at most this much. No slice is undercharged.
const ERROR_MAX: Duration = Duration::from_micros(200);

thread_local! {
    /// The time and the value of the thread's last reading of its CPU clock.
    static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Calls `slice`, and returns its CPU time too.
pub(crate) fn measure<T>(slice: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    let cpu_before = match READING.get() {
        Some((at, cpu)) if start.duration_since(at) < ERROR_MAX => cpu,
        _ => read_cpu_clock(start),
    };

    let output = slice();

    let end = Instant::now();
    let elapsed = end.duration_since(start);
    let used = if elapsed < ERROR_MAX { elapsed } else { elapsed.min(read_cpu_clock(end).saturating_sub(cpu_before)) };
    (output, used)
}

fn read_cpu_clock(now: Instant) -> Duration {
    let cpu = thread_time();
    READING.set(Some((now, cpu)));
    cpu
}

/// Returns the CPU time of the current thread.
pub(crate) fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_off_the_cpu_is_not_charged() {
        let before = thread_time();

        let ((), used) = measure(|| std::thread::sleep(20 * ERROR_MAX));

        assert!(used <= thread_time() - before + ERROR_MAX, "{used:?}");
    }
}
