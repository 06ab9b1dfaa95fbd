//! Device access control for cgroup v2.
//!
//! On cgroup v2, a BPF program attached to the cgroup decides every device access. libcontainer supports this only
//! through libbpf, so the program is assembled here, at about a dozen instructions per rule. Without it, any container
//! with `CAP_MKNOD` (a default capability) could read the node's disks.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    path::Path,
};

use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};
use nix::libc;

const MKNOD: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 4;
const ALL: i32 = MKNOD | READ | WRITE;
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;

/// Restricts the cgroup at `dir` to the devices that `rules` allow.
///
/// # Errors
/// Fails if the kernel rejects the BPF program.
pub fn restrict(dir: &Path, rules: &[LinuxDeviceCgroup]) -> io::Result<()> {
    let Some(code) = program(rules) else { return Ok(()) };
    let program = load(&code)?;
    attach(&program, &File::open(dir)?)
}

/// Assembles the BPF program, or returns `None` if everything is allowed. Access is denied unless an allow rule
/// matches.
fn program(rules: &[LinuxDeviceCgroup]) -> Option<Vec<u64>> {
    let allowed = || rules.iter().filter(|rule| rule.allow());
    if allowed().any(|rule| kind(rule).is_none() && rule.major().is_none() && access(rule) == ALL) {
        return None;
    }

    // r2: device type; r3: access mask; r4, r5: major and minor number.
    let mut code = vec![
        op(0x61, 2, 1, 0, 0),
        op(0xbc, 3, 2, 0, 0),
        op(0x54, 2, 0, 0, 0xffff),
        op(0x74, 3, 0, 0, 16),
        op(0x61, 4, 1, 4, 0),
        op(0x61, 5, 1, 8, 0),
    ];

    for rule in allowed() {
        // Each test is (setup instructions, register, value). The rule is skipped if the register differs from the
        // value.
        let mut tests: Vec<(Vec<u64>, u8, i32)> = Vec::new();
        tests.extend(kind(rule).map(|kind| (Vec::new(), 2, kind)));
        let denied = ALL & !access(rule);
        if denied != 0 {
            tests.push((vec![op(0xbc, 1, 3, 0, 0), op(0x54, 1, 0, 0, denied)], 1, 0));
        }

        let number = |number: Option<i64>| number.and_then(|number| i32::try_from(number).ok());
        tests.extend(number(rule.major()).map(|major| (Vec::new(), 4, major)));
        tests.extend(number(rule.minor()).map(|minor| (Vec::new(), 5, minor)));

        // The tests are followed by two instructions that return "allow".
        let mut remaining: usize = tests.iter().map(|(before, ..)| before.len() + 1).sum::<usize>() + 2;
        for (before, register, value) in tests {
            remaining -= before.len() + 1;
            code.extend(before);
            code.push(op(0x55, register, 0, i16::try_from(remaining).expect("a rule is short"), value));
        }
        code.extend([op(0xb7, 0, 0, 0, 1), op(0x95, 0, 0, 0, 0)]);
    }

    code.extend([op(0xb7, 0, 0, 0, 0), op(0x95, 0, 0, 0, 0)]);
    Some(code)
}

fn kind(rule: &LinuxDeviceCgroup) -> Option<i32> {
    match rule.typ() {
        Some(LinuxDeviceType::B) => Some(BLOCK),
        Some(LinuxDeviceType::C | LinuxDeviceType::U) => Some(CHARACTER),
        Some(LinuxDeviceType::A | LinuxDeviceType::P) | None => None,
    }
}

fn access(rule: &LinuxDeviceCgroup) -> i32 {
    let letters = rule.access().as_deref().unwrap_or_default();
    [('m', MKNOD), ('r', READ), ('w', WRITE)]
        .iter()
        .filter(|(letter, _)| letters.contains(*letter))
        .map(|(_, bit)| bit)
        .sum()
}

/// Encodes one instruction as a `struct bpf_insn`.
fn op(code: u8, to: u8, from: u8, offset: i16, value: i32) -> u64 {
    let [offset_low, offset_high] = offset.to_le_bytes();
    let [a, b, c, d] = value.to_le_bytes();
    u64::from_ne_bytes([code, to | (from << 4), offset_low, offset_high, a, b, c, d])
}

#[repr(C)]
struct LoadAttributes {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
}

fn load(code: &[u64]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_int = 5;
    const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;

    let attributes = LoadAttributes {
        kind: BPF_PROG_TYPE_CGROUP_DEVICE,
        instructions: u32::try_from(code.len()).map_err(io::Error::other)?,
        code: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log_level: 0,
        log_size: 0,
        log: 0,
        kernel_version: 0,
        flags: 0,
    };

    // SAFETY: the attributes match the layout of `bpf_attr`, and their pointers outlive the call.
    let program =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const attributes, size_of_val(&attributes)) };
    let program = i32::try_from(program).map_err(io::Error::other)?;
    if program < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the kernel just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(program) })
}

#[repr(C)]
struct AttachAttributes {
    target: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

fn attach(program: &OwnedFd, group: &File) -> io::Result<()> {
    const BPF_PROG_ATTACH: libc::c_int = 8;
    const BPF_CGROUP_DEVICE: u32 = 6;
    // Ancestor cgroups may have programs too. All of them must allow a device.
    const BPF_F_ALLOW_MULTI: u32 = 2;

    let attributes = AttachAttributes {
        target: group.as_raw_fd().cast_unsigned(),
        program: program.as_raw_fd().cast_unsigned(),
        kind: BPF_CGROUP_DEVICE,
        flags: BPF_F_ALLOW_MULTI,
    };

    // SAFETY: the attributes match the layout of `bpf_attr`, and both descriptors are open.
    let outcome =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, &raw const attributes, size_of_val(&attributes)) };
    if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::{cgroup::Cgroup, spec::devices::rules};

    fn parsed(rules: serde_json::Value) -> Vec<LinuxDeviceCgroup> {
        serde_json::from_value(rules).expect("rules")
    }

    #[test]
    fn allow_all_needs_no_program() {
        assert!(program(&parsed(rules(&[], true))).is_none());
        assert!(program(&parsed(rules(&[], false))).is_some());
    }

    #[test]
    fn kernel_loads_program_and_denies_unlisted_devices() {
        test_support::require_root!();
        // This also works on a hybrid host, where the v2 hierarchy still runs device programs.
        let root = Cgroup::root().expect("cgroups are mounted");
        test_support::require_kernel!(root.unified_dir().is_some(), "requires a cgroup v2 hierarchy");
        let group = root.child(format!("coracle-devices-{}", std::process::id()));

        // `test` runs the program too, and does not need the tun driver.
        let script = "read go; cat /dev/null && ! head -c 1 /dev/kmsg && ! head -c 1 /dev/loop-control && \
                      mknod tun c 10 200 && test -r tun -a -w tun";
        let nodes = tempfile::tempdir().expect("a temporary directory");
        let mut shell = Command::new("sh")
            .args(["-c", script])
            .current_dir(&nodes)
            .stdin(std::process::Stdio::piped())
            .stderr(std::process::Stdio::null())
            .spawn()
            .expect("a shell");
        group.enter(i32::try_from(shell.id()).expect("a process id")).expect("entered");

        let dir = group.unified_dir().expect("a v2 directory");
        restrict(&dir, &parsed(rules(&[], false))).expect("the kernel accepts the program");
        drop(shell.stdin.take());
        assert!(shell.wait().expect("terminated").success());
        group.remove().expect("removal succeeds");
    }
}
