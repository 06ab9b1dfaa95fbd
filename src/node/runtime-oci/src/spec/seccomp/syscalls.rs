//! The syscalls that the default seccomp profile lists, grouped by purpose.

/// Denied to every container. They reach beyond it, or are rarely used and have a history of vulnerabilities.
pub(super) const DENIED: &str = "add_key keyctl request_key swapon swapoff kexec_load kexec_file_load pivot_root \
    migrate_pages move_pages sysfs uselib ustat vm86 vm86old userfaultfd io_uring_setup io_uring_enter io_uring_register";

/// Allowed for every container.
pub(super) const FOR_ALL: [(&str, &str); 14] = [
    (
        "files",
        "open openat openat2 creat close close_range read readv pread64 preadv preadv2 write writev pwrite64 pwritev \
         pwritev2 lseek _llseek dup dup2 dup3 fcntl fcntl64 ioctl flock fsync fdatasync sync syncfs sync_file_range \
         sync_file_range2 arm_sync_file_range truncate truncate64 ftruncate ftruncate64 fallocate fadvise64 fadvise64_64 \
         arm_fadvise64_64 readahead copy_file_range sendfile sendfile64 splice tee vmsplice cachestat",
    ),
    (
        "paths and directories",
        "access faccessat faccessat2 chdir fchdir getcwd getdents getdents64 link linkat symlink symlinkat readlink \
         readlinkat rename renameat renameat2 unlink unlinkat mkdir mkdirat rmdir mknod mknodat umask \
         name_to_handle_at",
    ),
    (
        "file metadata",
        "stat stat64 lstat lstat64 fstat fstat64 fstatat64 newfstatat statx statfs statfs64 fstatfs fstatfs64 chmod \
         fchmod fchmodat fchmodat2 chown chown32 fchown fchown32 fchownat lchown lchown32 utime utimes utimensat \
         utimensat_time64 futimesat getxattr lgetxattr fgetxattr getxattrat setxattr lsetxattr fsetxattr setxattrat \
         listxattr llistxattr flistxattr listxattrat removexattr lremovexattr fremovexattr removexattrat statmount \
         listmount",
    ),
    (
        "polling and asynchronous I/O",
        "select _newselect pselect6 pselect6_time64 poll ppoll ppoll_time64 epoll_create epoll_create1 epoll_ctl \
         epoll_ctl_old epoll_wait epoll_wait_old epoll_pwait epoll_pwait2 eventfd eventfd2 signalfd signalfd4 \
         timerfd_create timerfd_settime timerfd_settime64 timerfd_gettime timerfd_gettime64 inotify_init inotify_init1 \
         inotify_add_watch inotify_rm_watch fanotify_mark io_setup io_destroy io_submit io_cancel io_getevents \
         io_pgetevents io_pgetevents_time64",
    ),
    (
        "memory",
        "brk mmap mmap2 munmap mremap mprotect msync madvise mincore mlock mlock2 mlockall munlock munlockall mseal \
         remap_file_pages memfd_create memfd_secret membarrier pkey_alloc pkey_free pkey_mprotect map_shadow_stack",
    ),
    (
        "processes and threads",
        "fork vfork execve execveat exit exit_group wait4 waitid waitpid getpid getppid gettid getpgid getpgrp setpgid \
         getsid setsid pidfd_open pidfd_send_signal prctl arch_prctl modify_ldt set_thread_area get_thread_area set_tls \
         set_tid_address set_robust_list get_robust_list rseq restart_syscall uretprobe cacheflush breakpoint \
         riscv_flush_icache riscv_hwprobe process_mrelease ptrace process_vm_readv process_vm_writev",
    ),
    (
        "signals",
        "kill tkill tgkill pause sigaction sigprocmask sigreturn sigaltstack rt_sigaction rt_sigprocmask rt_sigreturn \
         rt_sigpending rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64 rt_sigqueueinfo rt_tgsigqueueinfo",
    ),
    (
        "futexes and scheduling",
        "futex futex_time64 futex_waitv futex_wait futex_wake futex_requeue sched_yield sched_getaffinity \
         sched_setaffinity sched_getattr sched_setattr sched_getparam sched_setparam sched_getscheduler \
         sched_setscheduler sched_get_priority_max sched_get_priority_min sched_rr_get_interval \
         sched_rr_get_interval_time64 getpriority setpriority ioprio_get ioprio_set getcpu",
    ),
    (
        "time",
        "time times gettimeofday clock_gettime clock_gettime64 clock_getres clock_getres_time64 clock_nanosleep \
         clock_nanosleep_time64 nanosleep clock_adjtime clock_adjtime64 adjtimex alarm getitimer setitimer timer_create \
         timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64",
    ),
    (
        "users",
        "getuid getuid32 geteuid geteuid32 getgid getgid32 getegid getegid32 getresuid getresuid32 getresgid \
         getresgid32 getgroups getgroups32 setuid setuid32 setgid setgid32 setreuid setreuid32 setregid setregid32 \
         setresuid setresuid32 setresgid setresgid32 setfsuid setfsuid32 setfsgid setfsgid32 setgroups setgroups32 \
         capget capset",
    ),
    (
        "sockets",
        "socketpair socketcall bind listen accept accept4 connect shutdown getsockname getpeername getsockopt \
         setsockopt send sendto sendmsg sendmmsg recv recvfrom recvmsg recvmmsg recvmmsg_time64",
    ),
    (
        "pipes, queues and shared memory",
        "pipe pipe2 ipc msgget msgsnd msgrcv msgctl semget semop semctl semtimedop semtimedop_time64 shmget shmat shmdt \
         shmctl mq_open mq_unlink mq_timedsend mq_timedsend_time64 mq_timedreceive mq_timedreceive_time64 mq_notify \
         mq_getsetattr",
    ),
    ("limits and system information", "getrlimit ugetrlimit setrlimit prlimit64 getrusage sysinfo uname getrandom"),
    (
        "sandboxing",
        "seccomp landlock_create_ruleset landlock_add_rule landlock_restrict_self lsm_get_self_attr lsm_set_self_attr \
         lsm_list_modules",
    ),
];

/// Allowed for containers with the given capability, without which the kernel rejects them anyway.
pub(super) const BY_CAPABILITY: [(&str, &str); 15] = [
    (
        "SYS_ADMIN",
        "mount umount umount2 mount_setattr move_mount open_tree open_tree_attr fsopen fsconfig fsmount fspick clone \
         clone3 unshare setns sethostname setdomainname quotactl quotactl_fd fanotify_init lookup_dcookie bpf \
         perf_event_open syslog",
    ),
    ("SYS_CHROOT", "chroot"),
    ("SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("SYS_NICE", "get_mempolicy set_mempolicy set_mempolicy_home_node mbind"),
    ("SYS_TIME", "settimeofday stime clock_settime clock_settime64"),
    ("SYS_MODULE", "init_module finit_module delete_module"),
    ("SYS_BOOT", "reboot"),
    ("SYS_PACCT", "acct"),
    ("SYS_RAWIO", "iopl ioperm"),
    ("SYS_TTY_CONFIG", "vhangup"),
    ("SYSLOG", "syslog"),
    ("DAC_READ_SEARCH", "open_by_handle_at"),
    ("BPF", "bpf"),
    ("PERFMON", "perf_event_open"),
    ("CHECKPOINT_RESTORE", "kcmp"),
];
