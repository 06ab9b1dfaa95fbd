//! Builds and installs seccomp allow-lists.
//!
//! Any other syscall fails with `ENOSYS`, for which glibc, the standard library and wasmtime have fallbacks. That includes the x32 ABI. The
//! 32-bit entry point has other syscall numbers and no legitimate caller, so it kills the process.

mod profiles;

use std::{collections::BTreeMap, env::consts::ARCH, ptr};

use nix::{errno::Errno, libc};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};

pub use self::profiles::{for_compiler, for_worker};
use crate::Error;

/// For each syscall, the alternative sets of conditions under which it is allowed. Without any, it always is.
#[derive(Debug, Default)]
pub struct AllowList(BTreeMap<libc::c_long, Vec<Vec<Condition>>>);

/// A test of the low 32 bits of an argument. The kernel ignores the others of all arguments that are tested.
#[derive(Debug, Clone, Copy)]
struct Condition {
    argument: u8,
    mask: u32,
    value: u32,
}

impl Condition {
    fn equals(argument: u8, value: i32) -> Self {
        Self::masked(argument, -1, value)
    }

    fn masked(argument: u8, mask: i32, value: i32) -> Self {
        Self { argument, mask: mask.cast_unsigned(), value: value.cast_unsigned() }
    }

    fn compile(self) -> Result<SeccompCondition, BackendError> {
        let operator = SeccompCmpOp::MaskedEq(self.mask.into());
        SeccompCondition::new(self.argument, SeccompCmpArgLen::Dword, operator, self.value.into())
    }
}

impl AllowList {
    /// Applies the list to all threads. Returns `false` if the kernel has no seccomp filters.
    pub fn install(self) -> Result<bool, Error> {
        if !is_available() {
            return Ok(false);
        }

        seccompiler::apply_filter_all_threads(&self.compile().map_err(seccompiler::Error::Backend)?)?;
        Ok(true)
    }

    fn allow(&mut self, syscalls: &[libc::c_long]) {
        self.0.extend(syscalls.iter().map(|syscall| (*syscall, Vec::new())));
    }

    fn allow_if(&mut self, syscall: libc::c_long, conditions: &[Condition]) {
        self.0.entry(syscall).or_default().push(conditions.to_vec());
    }

    fn allow_values(&mut self, syscall: libc::c_long, argument: u8, values: &[i32]) {
        for value in values {
            self.allow_if(syscall, &[Condition::equals(argument, *value)]);
        }
    }

    fn compile(self) -> Result<BpfProgram, BackendError> {
        let rule = |conditions: Vec<Condition>| -> Result<SeccompRule, BackendError> {
            SeccompRule::new(conditions.into_iter().map(Condition::compile).collect::<Result<_, _>>()?)
        };
        let mut rules = BTreeMap::new();
        for (syscall, alternatives) in self.0 {
            rules.insert(syscall, alternatives.into_iter().map(rule).collect::<Result<Vec<_>, _>>()?);
        }

        let denied = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
        SeccompFilter::new(rules, denied, SeccompAction::Allow, TargetArch::try_from(ARCH)?)?.try_into()
    }
}

/// Whether filters can be installed. QEMU's user mode and kernels without `CONFIG_SECCOMP_FILTER` have none.
pub fn is_available() -> bool {
    let operation = libc::c_ulong::from(libc::SECCOMP_SET_MODE_FILTER);
    // SAFETY: the kernel fails to read the filter from a null pointer, and so installs none.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, operation, 0_usize, ptr::null::<libc::sock_fprog>()) };
    Errno::result(result) == Err(Errno::EFAULT)
}
