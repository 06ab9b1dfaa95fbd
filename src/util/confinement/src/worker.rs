//! The profile of a Wasm worker.

use std::{fs, io, os::fd::OwnedFd};

use nix::sched::{CloneFlags, setns};
use rustix::process::getpid;

use crate::{
    Error, Layers, PathRules, capabilities, descriptors,
    root::{Root, reopen_null_streams},
    rootless, seccomp,
};

/// The index of `num_threads` among the fields of `/proc/PID/stat` that follow the command.
const THREADS_FIELD: usize = 17;

/// The confinement of a process that runs guests.
///
/// Its root is empty and read-only, except for:
///
/// - `/dev/{null,zero,full,random,urandom}`, and a small private `/dev/shm`.
/// - `/proc/self/{fd,maps,pagemap,stat,statm,status}`, `/proc/{cpuinfo,meminfo,stat}` and `/proc/sys/vm/max_map_count`.
///
/// It can create TCP and UDP sockets and connected Unix socket pairs, but cannot connect to a Unix socket. Each attached path is a mount of
/// its own, so a hard link or a rename between two of them fails with `EXDEV`.
///
/// It can reopen its descriptors through `/proc/self/fd`, with any access. So pass it sockets and pipes, also as its standard streams, and
/// never a directory or a file that it must not change. A standard stream may be `/dev/null`.
#[derive(Debug, Default)]
pub struct Worker {
    /// The network namespace to enter. `None` stays in the parent's.
    pub network: Option<OwnedFd>,
    /// Whether to keep `CAP_NET_BIND_SERVICE`.
    pub may_bind_low_ports: bool,
    /// The accessible paths if the worker cannot have a mount namespace.
    pub rootless: PathRules,
}

impl Worker {
    /// Confines the calling process irrevocably, and closes the descriptors that it inherited, except for the standard streams.
    ///
    /// # Errors
    /// Fails if the process has several threads or an open directory, or if a layer that the kernel offers cannot be set up.
    pub fn apply(self) -> Result<Layers, Error> {
        // `/proc/self/task` would also list the threads of an emulator.
        if thread_count().map_err(Error::syscall("count the threads"))? > 1 {
            return Err(Error::Threads);
        }
        descriptors::close_inherited().map_err(Error::syscall("close inherited descriptors"))?;
        if let Some(number) = descriptors::find_directory().map_err(Error::syscall("list the descriptors"))? {
            return Err(Error::OpenDirectory(number));
        }
        // rustix may read this from `/proc/self/auxv`, once.
        let _ = rustix::param::page_size();

        if let Some(network) = self.network {
            setns(network, CloneFlags::CLONE_NEWNET).map_err(Error::syscall("enter the network namespace"))?;
        }

        let kept = capabilities::for_worker(self.may_bind_low_ports)?;
        let mut layers = Layers { pid_namespace: getpid().is_init(), ..Layers::default() };
        if let Some(root) = Root::unshare().map_err(Error::syscall("create the mount namespace"))? {
            root.enter().and_then(|()| reopen_null_streams()).map_err(Error::syscall("change the root directory"))?;
            layers.mount_namespace = true;
        } else {
            // In a new user namespace, capabilities no longer apply to the host's files and ports.
            layers.user_namespace = kept.is_empty() && rootless::enter_user_namespace();
            layers.landlock = self.rootless.apply()?;
        }

        capabilities::limit_to(kept)?;
        layers.seccomp = seccomp::for_worker().install()?;
        Ok(layers)
    }
}

fn thread_count() -> io::Result<u32> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let field = stat.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(THREADS_FIELD));
    field.and_then(|count| count.parse().ok()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
