//! seccomp filters that stand in for an old kernel, or for the profile of a container.

use std::{mem::offset_of, panic::resume_unwind, thread};

use nix::libc::{self, BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, seccomp_data, sock_filter};

fn instruction(code: u32, k: u32, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf, k }
}

pub fn load(offset: usize) -> sock_filter {
    instruction(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0)
}

pub fn skip_unless(value: u32, count: u8) -> sock_filter {
    instruction(BPF_JMP | BPF_JEQ | BPF_K, value, count)
}

pub fn fail(errno: i32) -> sock_filter {
    instruction(BPF_RET | BPF_K, libc::SECCOMP_RET_ERRNO | errno as u32, 0)
}

/// Applies a filter to this thread and its children. It allows the calls that reach its end. Requires root.
pub fn install(mut filter: Vec<sock_filter>) {
    filter.push(instruction(BPF_RET | BPF_K, libc::SECCOMP_RET_ALLOW, 0));
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel copies the program, which is valid during the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

/// Makes a syscall fail with `EPERM` on this thread and in its children.
pub fn deny(syscall: libc::c_long) {
    install(vec![load(offset_of!(seccomp_data, nr)), skip_unless(syscall as u32, 1), fail(libc::EPERM)]);
}

/// Runs a test that installs a filter, which must not remain on a thread of the test harness.
pub fn on_own_thread(test: fn()) {
    thread::spawn(test).join().unwrap_or_else(|panic| resume_unwind(panic));
}
