//! The seccomp filter of exec'd processes.
//!
//! Compiling a profile takes tens of milliseconds, and libcontainer does not expose the BPF program of the init process. The first
//! exec therefore compiles the profile again, with libcontainer's interpretation, and caches the program in the container's directory.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{Read, Seek},
    path::Path,
    process,
};

use libcontainer::oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompFilterFlag};
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use nix::{errno::Errno, libc};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::Serialize;

use super::BoxError;

const CACHE_FILE: &str = "seccomp.bpf";
/// As in runc, a profile with more syscalls becomes a binary tree. The kernel runs a new filter once for every syscall number, which
/// takes 7 ms if the default profile is a list.
const LINEAR_SYSCALLS_MAX: usize = 32;
const OPTIMIZE_BINARY_TREE: u32 = 2;

/// A compiled profile.
#[derive(Debug)]
pub struct Filter {
    /// An array of `struct sock_filter`.
    program: Vec<u8>,
    flags: libc::c_ulong,
}

impl Filter {
    /// Returns the filter of the container in `dir`, whose profile never changes.
    ///
    /// # Errors
    /// Fails if libseccomp rejects the profile.
    pub fn cached(profile: &LinuxSeccomp, dir: &Path) -> Result<Self, BoxError> {
        let flags = profile.flags().iter().flatten().fold(0, |flags, flag| match flag {
            LinuxSeccompFilterFlag::SeccompFilterFlagLog => flags | libc::SECCOMP_FILTER_FLAG_LOG,
            LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow => flags | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW,
            // The process has neither other threads nor a listener.
            _ => flags,
        });
        let path = dir.join(CACHE_FILE);
        if let Ok(program) = fs::read(&path) {
            return Ok(Self { program, flags });
        }

        // Execs run concurrently, and must also work on a full disk.
        let program = compile(profile)?;
        let partial = path.with_extension(process::id().to_string());
        if fs::write(&partial, &program).and_then(|()| fs::rename(&partial, &path)).is_err() {
            let _ = fs::remove_file(&partial);
        }
        Ok(Self { program, flags })
    }

    /// Applies the filter to the calling thread, which needs `no_new_privs` or `CAP_SYS_ADMIN`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the program.
    pub fn load(&self) -> nix::Result<()> {
        let len = u16::try_from(self.program.len() / size_of::<libc::sock_filter>()).map_err(|_| Errno::E2BIG)?;
        let program = libc::sock_fprog { len, filter: self.program.as_ptr().cast_mut().cast() };
        // SAFETY: the kernel only copies `len` instructions, which outlive the call.
        let result =
            unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, self.flags, &raw const program) };
        Errno::result(result).map(drop)
    }
}

fn compile(profile: &LinuxSeccomp) -> Result<Vec<u8>, BoxError> {
    let default_action = action(profile.default_action(), profile.default_errno_ret())?;
    let mut context = ScmpFilterContext::new(default_action)?;
    for architecture in profile.architectures().iter().flatten() {
        context.add_arch(constant_name(architecture)?.parse()?)?;
    }

    for rule in profile.syscalls().iter().flatten() {
        let action = action(rule.action(), rule.errno_ret())?;
        // libseccomp rejects a redundant rule.
        if action == default_action {
            continue;
        }

        // As in runc, the conditions are alternatives if two of them test the same argument.
        let arguments = rule.args().as_deref().unwrap_or_default();
        let conditions = arguments.iter().map(condition).collect::<Result<Vec<_>, _>>()?;
        let indexes: HashSet<_> = arguments.iter().map(LinuxSeccompArg::index).collect();
        let alternatives =
            if indexes.len() < arguments.len() { conditions.chunks(1).collect() } else { vec![conditions.as_slice()] };

        for syscall in rule.names().iter().filter_map(|name| ScmpSyscall::from_name(name).ok()) {
            for conditions in &alternatives {
                context.add_rule_conditional(action, syscall, conditions)?;
            }
        }
    }

    if profile.syscalls().iter().flatten().map(|rule| rule.names().len()).sum::<usize>() > LINEAR_SYSCALLS_MAX {
        context.set_ctl_optimize(OPTIMIZE_BINARY_TREE)?;
    }

    // libseccomp 2.5 exports only to a file.
    let mut file = File::from(memfd_create("seccomp", MemfdFlags::CLOEXEC)?);
    context.export_bpf(&file)?;
    let mut program = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut program)?;
    Ok(program)
}

fn action(action: LinuxSeccompAction, errno: Option<u32>) -> Result<ScmpAction, BoxError> {
    Ok(ScmpAction::from_str(&constant_name(&action)?, Some(errno.map_or(libc::EPERM, u32::cast_signed)))?)
}

fn condition(argument: &LinuxSeccompArg) -> Result<ScmpArgCompare, BoxError> {
    let operator = match constant_name(&argument.op())?.parse()? {
        // The spec has the operands in libcontainer's order.
        ScmpCompareOp::MaskedEqual(_) => ScmpCompareOp::MaskedEqual(argument.value_two().unwrap_or_default()),
        operator => operator,
    };
    Ok(ScmpArgCompare::new(argument.index().try_into()?, operator, argument.value()))
}

/// Returns the `SCMP_*` name of an OCI enum value.
fn constant_name(value: &impl Serialize) -> serde_json::Result<String> {
    serde_json::to_value(value).and_then(serde_json::from_value)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use cri::v1::{SecurityProfile, security_profile::ProfileType};
    use libcontainer::seccomp::initialize_seccomp;
    use nix::sys::prctl;
    use serde_json::json;

    use super::*;
    use crate::spec::seccomp::filter;

    /// A syscall's number, its first two arguments, and its expected error.
    type Call = (libc::c_long, [libc::c_int; 2], Errno);

    fn profile(requested: Option<&SecurityProfile>) -> LinuxSeccomp {
        let profile = filter(requested, &[]).expect("a valid profile").expect("a filter");
        serde_json::from_value(profile).expect("an OCI profile")
    }

    /// Makes `calls` under the filter of the init process, and under that of an exec.
    fn assert_errors(profile: &LinuxSeccomp, calls: &[Call]) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let filter = Filter::cached(profile, dir.path()).expect("the profile compiles");

        for is_exec in [false, true] {
            let run_confined = || {
                prctl::set_no_new_privs().expect("set no_new_privs");
                if is_exec {
                    filter.load().expect("the filter loads");
                } else {
                    initialize_seccomp(profile).expect("the filter loads");
                }

                for &(number, arguments, expected) in calls {
                    let [first, second] = arguments.map(libc::c_long::from);
                    // SAFETY: the arguments are invalid, so a call that passes the filter has no effect.
                    let result = Errno::result(unsafe { libc::syscall(number, first, second, 0, 0, 0) });
                    assert_eq!(result, Err(expected), "syscall {number}{arguments:?}, exec: {is_exec}");
                }
            };
            thread::scope(|scope| scope.spawn(run_confined).join().expect("the errors match"));
        }
    }

    #[test]
    fn default_profile_returns_enosys_for_unknown_syscalls_and_eperm_for_denied_ones() {
        const UNASSIGNED: libc::c_long = 1000;
        // The kernel rejects this flag without `CLONE_VM`.
        let invalid = libc::CLONE_SIGHAND;

        let mut calls = vec![
            (UNASSIGNED, [0, 0], Errno::ENOSYS),
            (libc::SYS_clone3, [0, 0], Errno::ENOSYS),
            (libc::SYS_keyctl, [-1, 0], Errno::EPERM),
            (libc::SYS_unshare, [-1, 0], Errno::EPERM),
            (libc::SYS_close, [-1, 0], Errno::EBADF),
            (libc::SYS_clone, [invalid, 0], Errno::EINVAL),
        ];
        let namespaces = [libc::CLONE_NEWNS, libc::CLONE_NEWUSER, libc::CLONE_NEWNET | libc::CLONE_NEWPID];
        calls.extend(namespaces.map(|flags| (libc::SYS_clone, [invalid | flags, 0], Errno::EPERM)));
        calls.extend([libc::AF_ALG, libc::AF_VSOCK].map(|family| (libc::SYS_socket, [family, -1], Errno::EPERM)));
        calls.extend([libc::AF_INET, 37, 39, 41].map(|family| (libc::SYS_socket, [family, -1], Errno::EINVAL)));

        assert_errors(&profile(None), &calls);
    }

    #[test]
    fn localhost_profile_has_the_same_effect_on_exec_and_init() {
        let equals = |index, value| json!({"index": index, "op": "SCMP_CMP_EQ", "value": value});
        let masked = json!({"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": 0xff00, "valueTwo": 0x7000});
        let deny =
            |name, arguments| json!({"names": ["no_such_call", name], "action": "SCMP_ACT_ERRNO", "args": arguments});
        let rules = [
            deny("fsync", vec![equals(0, 0x7001), equals(0, 0x7002)]),
            deny("listen", vec![equals(0, 0x7001), equals(1, 1)]),
            deny("fchdir", vec![masked]),
            json!({"names": ["read"], "action": "SCMP_ACT_ALLOW"}),
        ];
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let json =
            json!({"defaultAction": "SCMP_ACT_ALLOW", "flags": ["SECCOMP_FILTER_FLAG_SPEC_ALLOW"], "syscalls": rules});
        fs::write(&file, json.to_string()).expect("write succeeds");
        let localhost_ref = file.path().display().to_string();
        let requested = SecurityProfile { profile_type: ProfileType::Localhost as i32, localhost_ref };

        let calls = [
            (libc::SYS_fsync, [0x7002, 0], Errno::EPERM),
            (libc::SYS_fsync, [0x7003, 0], Errno::EBADF),
            (libc::SYS_listen, [0x7001, 1], Errno::EPERM),
            (libc::SYS_listen, [0x7001, 2], Errno::EBADF),
            (libc::SYS_fchdir, [0x7012, 0], Errno::EPERM),
            (libc::SYS_fchdir, [0x7112, 0], Errno::EBADF),
        ];
        assert_errors(&profile(Some(&requested)), &calls);
    }

    #[test]
    fn profile_is_compiled_once_unless_the_cache_cannot_be_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let program = |profile: &LinuxSeccomp, dir: &Path| Filter::cached(profile, dir).expect("it compiles").program;
        let other = serde_json::from_value(json!({"defaultAction": "SCMP_ACT_ALLOW"})).expect("an OCI profile");
        let first = program(&profile(None), dir.path());

        assert_eq!(program(&other, dir.path()), first);
        assert_ne!(program(&other, &dir.path().join("missing")), first);
    }
}
