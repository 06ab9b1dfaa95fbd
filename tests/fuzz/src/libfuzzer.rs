//! Runs a target under libFuzzer, from within its test.

use std::{
    cell::Cell,
    env,
    ffi::{CString, c_char, c_int, c_uint},
    fs, mem,
    path::Path,
    process, ptr, slice, thread,
    time::Duration,
};

// Links libFuzzer.
#[cfg(feature = "libfuzzer")]
use libfuzzer_sys as _;
use nix::libc;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    corpus::Corpus,
    mutate::{INPUT_BYTES_MAX, mutate},
};

/// An input that takes longer counts as a hang.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);
const SIGNAL_STACK_BYTES: usize = 1 << 20;

type Target<'a> = &'a mut dyn FnMut(&[u8]);

thread_local! {
    /// libFuzzer's callback has no argument for a closure.
    static TARGET: Cell<Option<Target<'static>>> = const { Cell::new(None) };
}

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(
        argc: *mut c_int,
        argv: *mut *const *const c_char,
        callback: unsafe extern "C" fn(*const u8, usize) -> c_int,
    ) -> c_int;
    fn LLVMFuzzerMutate(data: *mut u8, size: usize, max_size: usize) -> usize;
}

/// Fuzzes `target`, which aborts on a failure, and exits the process. The corpus and the failing inputs are in `dir`.
pub fn run(dir: &Path, seeds: &[Vec<u8>], target: Target<'_>) -> ! {
    let corpus = dir.join("corpus");
    fs::create_dir_all(&corpus).expect("FUZZ_DIR is writable");
    for (index, seed) in seeds.iter().enumerate() {
        fs::write(corpus.join(format!("seed-{index}")), seed).expect("FUZZ_DIR is writable");
    }

    prepare_signals();
    let arguments = [
        "fuzzer".to_owned(),
        format!("-max_total_time={}", env::var("FUZZ_SECONDS").unwrap_or_default()),
        format!("-max_len={INPUT_BYTES_MAX}"),
        format!("-timeout={}", INPUT_TIMEOUT.as_secs()),
        format!("-artifact_prefix={}/", dir.display()),
        corpus.display().to_string(),
    ]
    .map(|argument| CString::new(argument).expect("environment variables contain no NUL"));
    let pointers: Vec<_> = arguments.iter().map(|argument| argument.as_ptr()).chain([ptr::null()]).collect();

    // SAFETY: This function does not return, so the borrows of `target` and of the arguments never end.
    let status = unsafe {
        TARGET.set(Some(mem::transmute::<Target<'_>, Target<'static>>(target)));
        LLVMFuzzerRunDriver(&mut (arguments.len() as c_int), &mut pointers.as_ptr(), run_input)
    };
    process::exit(status)
}

/// Makes libFuzzer's signal handlers work on the calling thread, which is not the main thread.
fn prepare_signals() {
    // After a stack overflow, the handler saves the input on this stack. The one that Rust provides is too small.
    let stack = vec![0_u8; SIGNAL_STACK_BYTES].leak();
    let stack = libc::stack_t { ss_sp: stack.as_mut_ptr().cast(), ss_flags: 0, ss_size: stack.len() };
    // SAFETY: The stack is never freed.
    let status = unsafe { libc::sigaltstack(&stack, ptr::null_mut()) };
    assert_eq!(status, 0, "the signal stack is large enough");

    // libFuzzer checks for hangs when its timer's SIGALRM reaches this thread, but Linux prefers the main thread.
    // SAFETY: The call has no preconditions.
    let fuzzing_thread = unsafe { libc::pthread_self() };
    thread::spawn(move || {
        loop {
            thread::sleep(INPUT_TIMEOUT / 4);
            // SAFETY: The thread runs until the process exits.
            unsafe { libc::pthread_kill(fuzzing_thread, libc::SIGALRM) };
        }
    });
}

unsafe extern "C" fn run_input(data: *const u8, size: usize) -> c_int {
    let target = TARGET.take().expect("libFuzzer calls back on the thread that started it");
    // SAFETY: libFuzzer passes an allocation of `size` bytes.
    target(unsafe { slice::from_raw_parts(data, size) });
    TARGET.set(Some(target));
    0
}

/// Adds this crate's mutations to libFuzzer's, which neither keep JSON valid nor nest deeply.
#[unsafe(export_name = "LLVMFuzzerCustomMutator")]
unsafe extern "C" fn mutate_input(data: *mut u8, size: usize, max_size: usize, seed: c_uint) -> usize {
    let mut rng = StdRng::seed_from_u64(seed.into());
    if rng.random_ratio(3, 4) {
        // SAFETY: The arguments are libFuzzer's own.
        return unsafe { LLVMFuzzerMutate(data, size, max_size) };
    }

    // SAFETY: `data` holds `size` bytes and has capacity for `max_size`.
    unsafe {
        let mutated = mutate(&Corpus::new(&[slice::from_raw_parts(data, size).to_vec()]), &mut rng);
        let size = mutated.len().min(max_size);
        data.copy_from(mutated.as_ptr(), size);
        size
    }
}
