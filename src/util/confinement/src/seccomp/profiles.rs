//! The syscalls of the compiler and of a worker.

use nix::libc::{self, c_long};
use rustix::process::getpid;

use super::{AllowList, Condition};

/// Memory, threads, clocks and open descriptors, as glibc, mimalloc and the standard library use them.
const PROCESS: &[c_long] = &[
    // Memory
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Threads. glibc aborts if `rseq` fails in a new thread.
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getcpu,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_rseq,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    // wasmtime flushes the instruction caches with this on arm64.
    libc::SYS_membarrier,
    // Signal handlers, which catch traps and stack overflows
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    // Clocks and randomness
    libc::SYS_clock_getres,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_getrandom,
    libc::SYS_getrusage,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
    // Descriptors
    libc::SYS_close,
    libc::SYS_fstat,
    libc::SYS_fsync,
    libc::SYS_lseek,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_write,
    libc::SYS_writev,
];

/// File access of WASI, SQLite and the shell.
const FILES: &[c_long] = &[
    libc::SYS_copy_file_range,
    libc::SYS_dup,
    libc::SYS_dup3,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_fadvise64,
    libc::SYS_fallocate,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    libc::SYS_fchown,
    libc::SYS_fdatasync,
    libc::SYS_flock,
    libc::SYS_fstatfs,
    libc::SYS_ftruncate,
    libc::SYS_getcwd,
    libc::SYS_getdents64,
    libc::SYS_linkat,
    libc::SYS_mkdirat,
    libc::SYS_newfstatat,
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_preadv2,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_readlinkat,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_statfs,
    libc::SYS_statx,
    libc::SYS_symlinkat,
    libc::SYS_unlinkat,
    libc::SYS_utimensat,
    // wasmtime maps the initial memory of a module from one.
    libc::SYS_memfd_create,
];

/// The use of sockets. Their creation has conditions.
const SOCKETS: &[c_long] = &[
    libc::SYS_accept,
    libc::SYS_accept4,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_listen,
    libc::SYS_recvfrom,
    libc::SYS_recvmmsg,
    libc::SYS_recvmsg,
    libc::SYS_sendmmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
];

/// tokio's reactor, and the event sources that are registered with it.
const EVENTS: &[c_long] = &[
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_eventfd2,
    libc::SYS_inotify_add_watch,
    libc::SYS_inotify_init1,
    libc::SYS_inotify_rm_watch,
    libc::SYS_pipe2,
    libc::SYS_ppoll,
    libc::SYS_timerfd_create,
    libc::SYS_timerfd_settime,
];

/// Information about the process and the host. Without `CAP_SYS_TIME`, the clock's state can only be read.
const QUERIES: &[c_long] = &[
    libc::SYS_adjtimex,
    libc::SYS_clock_adjtime,
    libc::SYS_getegid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getpriority,
    libc::SYS_getrlimit,
    libc::SYS_getuid,
    libc::SYS_sysinfo,
    libc::SYS_uname,
];

/// Older forms of allowed syscalls, which glibc and rustix prefer on amd64.
#[cfg(target_arch = "x86_64")]
const LEGACY: &[c_long] = &[
    libc::SYS_access,
    libc::SYS_chmod,
    libc::SYS_dup2,
    libc::SYS_epoll_wait,
    libc::SYS_link,
    libc::SYS_lstat,
    libc::SYS_mkdir,
    libc::SYS_open,
    libc::SYS_poll,
    libc::SYS_readlink,
    libc::SYS_rename,
    libc::SYS_rmdir,
    libc::SYS_stat,
    libc::SYS_symlink,
    libc::SYS_time,
    libc::SYS_unlink,
];

const NEW_NAMESPACES: i32 = libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWUTS;
/// The bits of a socket's type without its flags.
const SOCKET_TYPE: i32 = 0xf;
/// The pidfd with which wasmtime passes its own process to `process_madvise`.
const PIDFD_SELF: i32 = -10000;

/// Returns a list without any syscall that takes a path or creates a descriptor.
pub fn for_compiler() -> AllowList {
    let mut list = AllowList::default();
    list.allow(PROCESS);

    // A filter cannot read the flags of `clone3`, so glibc has to fall back to this.
    list.allow_if(libc::SYS_clone, &[Condition::masked(0, libc::CLONE_THREAD | NEW_NAMESPACES, libc::CLONE_THREAD)]);
    // `abort` and `raise`.
    list.allow_values(libc::SYS_tgkill, 0, &[getpid().as_raw_nonzero().get()]);
    list.allow_values(libc::SYS_prctl, 0, &[libc::PR_SET_NAME, libc::PR_GET_NAME, libc::PR_SET_VMA]);
    list
}

/// Adds files and the network to the compiler's list.
pub fn for_worker() -> AllowList {
    let mut list = for_compiler();
    for syscalls in [FILES, SOCKETS, EVENTS, QUERIES] {
        list.allow(syscalls);
    }
    #[cfg(target_arch = "x86_64")]
    list.allow(LEGACY);

    // Without a PID namespace, these could affect other processes of the user.
    list.allow_values(libc::SYS_prlimit64, 0, &[0]);
    list.allow_if(libc::SYS_setpriority, &[Condition::equals(0, libc::PRIO_PROCESS as i32), Condition::equals(1, 0)]);
    list.allow_values(libc::SYS_process_madvise, 0, &[PIDFD_SELF]);

    // A socket node is the placeholder of a device in a container's root.
    list.allow_if(libc::SYS_mknodat, &[Condition::masked(2, libc::S_IFMT.cast_signed(), libc::S_IFSOCK.cast_signed())]);

    allow_new_sockets(&mut list);
    allow_descriptor_commands(&mut list);
    list
}

fn allow_new_sockets(list: &mut AllowList) {
    let of_type = |kind| Condition::masked(1, SOCKET_TYPE, kind);

    for family in [libc::AF_INET, libc::AF_INET6] {
        for (kind, protocol) in [(libc::SOCK_STREAM, libc::IPPROTO_TCP), (libc::SOCK_DGRAM, libc::IPPROTO_UDP)] {
            for protocol in [0, protocol] {
                list.allow_if(
                    libc::SYS_socket,
                    &[Condition::equals(0, family), of_type(kind), Condition::equals(2, protocol)],
                );
            }
        }
    }

    // One of a pair of datagram sockets could send to any address.
    list.allow_if(libc::SYS_socketpair, &[Condition::equals(0, libc::AF_UNIX), of_type(libc::SOCK_STREAM)]);
}

fn allow_descriptor_commands(list: &mut AllowList) {
    // `F_SETOWN` is left out, because it directs signals to another process.
    let commands = [
        libc::F_DUPFD,
        libc::F_DUPFD_CLOEXEC,
        libc::F_GETFD,
        libc::F_SETFD,
        libc::F_GETFL,
        libc::F_SETFL,
        libc::F_GETLK,
        libc::F_SETLK,
        libc::F_SETLKW,
        libc::F_OFD_GETLK,
        libc::F_OFD_SETLK,
        libc::F_OFD_SETLKW,
        libc::F_ADD_SEALS,
        libc::F_GET_SEALS,
    ];
    list.allow_values(libc::SYS_fcntl, 1, &commands);

    // A serial port needs its line settings. `TIOCSTI`, `TIOCSETD` and the requests of filesystems and drivers are left out.
    let terminal = [libc::TCGETS, libc::TCGETS2, libc::TCSETS, libc::TCSETS2, libc::TIOCGWINSZ];
    let generic = [libc::FIOCLEX, libc::FIONBIO, libc::FIONREAD];
    list.allow_values(libc::SYS_ioctl, 1, &terminal.map(|request| request as i32));
    list.allow_values(libc::SYS_ioctl, 1, &generic.map(|request| request as i32));
}
