//! The zygote (`coracle runtime pods`): the process that a runtime starts once and that shims are forked from.
//!
//! Relocating the binary at load time dirties megabytes of memory. Forked shims share those pages and skip the work.
//! They also inherit a clean state: one thread, no open descriptors, no environment, and non-dumpable memory. The
//! zygote exits with the runtime, but the shims keep running.

use std::{fs::File, io, os::fd::AsFd};

use component_base::SharedClock;
use net_utils::seqpacket::{self, PACKET_BYTES_MAX};
use nix::{
    sys::{
        prctl,
        signal::{SigHandler, Signal, signal},
    },
    unistd::{ForkResult, dup2_stdin, fork},
};

use super::{ShimError, failed, run_shim};
use crate::{
    kernel::close_range,
    message::{Settings, decode},
};

/// Runs the zygote: forks a shim for each request on stdin, a socket, until the runtime closes it. In a forked child,
/// this runs the shim and returns when it shuts down. The process must be single-threaded.
///
/// # Errors
/// Fails if an essential syscall fails.
pub fn run(clock: SharedClock) -> Result<(), ShimError> {
    close_inherited_fds()?;
    let runtime =
        rustix::io::fcntl_dupfd_cloexec(io::stdin().as_fd(), 3).map_err(failed("duplicate the runtime socket"))?;
    let dev_null = File::open("/dev/null").map_err(failed("open /dev/null"))?;
    dup2_stdin(&dev_null).map_err(failed("close standard input"))?;
    drop(dev_null);
    prctl::set_dumpable(false).map_err(failed("clear the dumpable flag"))?;
    let _ = prctl::set_name(c"coracle-zygote");

    // Let the kernel reap shims. The runtime notices a shim's exit through its connection.
    set_sigchld(SigHandler::SigIgn)?;

    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let (length, fds) =
            seqpacket::receive(runtime.as_fd(), &mut buffer).map_err(failed("receive from the runtime"))?;
        if length == 0 {
            return Ok(());
        }

        let mut fds = fds.into_iter();
        let (Some(settings), Some(listener)) = (decode::<Settings>(&buffer[..length]), fds.next()) else {
            return Err(failed("receive from the runtime")(io::ErrorKind::InvalidData));
        };

        // SAFETY: this process is single-threaded.
        if let ForkResult::Child = unsafe { fork() }.map_err(failed("fork"))? {
            drop((runtime, buffer));
            set_sigchld(SigHandler::SigDfl)?;
            return run_shim(settings, listener, fds.next(), clock);
        }
    }
}

/// Closes descriptors that the parent may have leaked.
fn close_inherited_fds() -> Result<(), ShimError> {
    // SAFETY: this process has not opened any descriptor yet.
    unsafe { close_range(3, 0) }.map_err(failed("close inherited descriptors"))
}

fn set_sigchld(action: SigHandler) -> Result<(), ShimError> {
    // SAFETY: no handler is installed.
    unsafe { signal(Signal::SIGCHLD, action) }.map(drop).map_err(failed("set the SIGCHLD disposition"))
}
