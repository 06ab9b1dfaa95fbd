//! Makes all randomness deterministic, including that of libraries which take no seed.
//!
//! Hash maps, `tokio::select!` and election timeouts call `getrandom`. This module overrides it on the simulation
//! thread, so that a seed determines the run. Other threads get real randomness.

use std::{cell::Cell, fs::File, io::Read, slice};

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds this thread's randomness. Call it first, because some libraries draw their seed only once per thread.
pub(super) fn seed(seed: u64) {
    STATE.set(Some(seed));
}

/// SplitMix64: Steele, Lea and Flood, "Fast splittable pseudorandom number generators", 2014.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Overrides the C library's `getrandom` in the test binary.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: the caller provides exclusive access to a buffer of this length.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer, length) };
    match STATE.try_with(Cell::get) {
        Ok(Some(mut state)) => {
            for chunk in buffer.chunks_mut(8) {
                chunk.copy_from_slice(&next(&mut state).to_le_bytes()[..chunk.len()]);
            }
            STATE.set(Some(state));
        }
        _ => {
            let filled = File::open("/dev/urandom").and_then(|mut system| system.read_exact(buffer));
            if filled.is_err() {
                return -1;
            }
        }
    }
    isize::try_from(length).unwrap_or(-1)
}
