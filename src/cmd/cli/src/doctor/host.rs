//! Checks of the kernel, its limits and the clock.

use std::fs;

use component_base::clock::{EARLIEST_PLAUSIBLE_TIME, correction};
use confinement::Layers;
use daemon::{AgentOptions, capacity};
use images::MEMORY_RESERVATION_MAX;
use jiff::Timestamp;
use runtime::MAX_MAP_COUNT_DEFAULT;
use rustix::process::{Resource, getrlimit};

use super::{
    installation::Installation,
    report::{Report, Status},
};

/// The requirement in `docs/start/install.md`.
const KERNEL_MIN: [u32; 2] = [5, 10];
/// An idle node and the default eviction threshold take most of this.
const MEMORY_MIN: u64 = 256 << 20;
const OPEN_FILES_MIN: u64 = 8192;

pub fn check(installation: &Installation, now: Timestamp, report: &mut Report) {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    check_kernel(release.trim(), report);
    check_clock(now, correction::is_synchronized(), report);
    check_open_files(report);

    let Some(node) = &installation.node else { return };
    check_capacity(node, report);
    if node.container_runtime_endpoint.is_none() {
        match Layers::probe() {
            Ok(layers) => check_confinement(layers, report),
            Err(error) => report
                .add("confinement", Status::Fail, format!("Wasm workers cannot start: {error}"))
                .fix("allow that operation in the seccomp or AppArmor profile of the node's container"),
        }
    }
    if installation.runs_linux_containers() {
        check_containers(report);
        check_cgroups(report);
        check_overlayfs(release.trim(), report);
    } else if node.container_runtime_endpoint.is_none() {
        report.skip("containers", "without root, a node runs only Wasm containers");
    }
}

fn check_kernel(release: &str, report: &mut Report) {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit()).map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return report.skip("kernel", format!("failed to parse the kernel version {release:?}"));
    };

    if [major, minor] < KERNEL_MIN {
        let [major, minor] = KERNEL_MIN;
        report
            .add("kernel", Status::Fail, format!("Linux {release} is too old for Coracle"))
            .fix(format!("upgrade to Linux {major}.{minor} or later"));
    }
    report.otherwise_ok("kernel", format!("Linux {release}"));
}

fn check_clock(now: Timestamp, is_synchronized: Option<bool>, report: &mut Report) {
    const FIX: &str = "enable NTP, as with `timedatectl set-ntp true`";
    if now < EARLIEST_PLAUSIBLE_TIME {
        report
            .add("clock", Status::Fail, format!("the clock is at {now:.0}, so certificates are not valid yet"))
            .fix(FIX);
    } else if is_synchronized == Some(false) {
        report.add("clock", Status::Warn, format!("the clock is at {now:.0} and is not synchronized")).fix(FIX);
    }
    report.otherwise_ok("clock", format!("{now:.0}"));
}

fn check_open_files(report: &mut Report) {
    match getrlimit(Resource::Nofile).maximum {
        Some(limit) if limit < OPEN_FILES_MIN => report
            .add("open-files", Status::Warn, format!("the hard limit on open files is {limit}"))
            .fix(format!("raise it to {OPEN_FILES_MIN} or more (LimitNOFILE, ulimit -Hn)")),
        Some(limit) => report.ok("open-files", format!("the hard limit is {limit}")),
        None => report.ok("open-files", "unlimited"),
    }
}

fn check_capacity(node: &AgentOptions, report: &mut Report) {
    let host = capacity::host_limits();
    let memory = format!("{}Mi of RAM, for at most {} Pods", host.memory >> 20, node.capacity.max_pods(&host));
    if host.memory < MEMORY_MIN {
        report.add("memory", Status::Warn, &memory).fix("add memory, or lower memory.available in --eviction-hard");
    }
    report.otherwise_ok("memory", memory);

    let pool = match node.wasm_pool(&host) {
        Ok(Some(pool)) => pool,
        Ok(None) => return,
        Err(error) => return report.add_error("wasm", Status::Fail, &error),
    };
    let bounds_checks = if pool.slot_bytes < MEMORY_RESERVATION_MAX { ", with bounds checks" } else { "" };
    let mebibytes = pool.slot_bytes >> 20;
    let gibibytes = host.address_space >> 30;
    let message =
        format!("{} instances of up to {mebibytes}Mi in {gibibytes}Gi of address space{bounds_checks}", pool.slots);
    report.ok("wasm", message);

    if host.max_map_count < MAX_MAP_COUNT_DEFAULT {
        report
            .add(
                "wasm",
                Status::Warn,
                format!("vm.max_map_count is {}, which limits the instances", host.max_map_count),
            )
            .fix(format!("set vm.max_map_count={MAX_MAP_COUNT_DEFAULT} or more in /etc/sysctl.d"));
    }
}

fn check_confinement(layers: Layers, report: &mut Report) {
    report.ok("confinement", format!("the layers of Wasm workers: {layers}"));
    if !layers.seccomp {
        report
            .add("confinement", Status::Warn, "Wasm workers and the compiler can make any syscall")
            .fix("use a kernel with CONFIG_SECCOMP_FILTER");
    }
    if !layers.mount_namespace && !layers.landlock {
        report
            .add("confinement", Status::Warn, "Wasm workers can access all files of their user")
            .fix("run as root with CAP_SYS_ADMIN, or use Linux 5.19 or later with landlock in the lsm= boot parameter");
    }
}

fn check_containers(report: &mut Report) {
    if let Err(error) = runtime::check_syscalls() {
        report.add_error("containers", Status::Warn, &format_args!("only Wasm containers run, because {error}"));
    }
    for option in runtime::missing_kernel_options() {
        report
            .add(
                "containers",
                Status::Warn,
                format!("the kernel lacks {}, which {} need", option.feature, option.users),
            )
            .fix(format!("use a kernel with {}", option.name));
    }
    report.otherwise_ok("containers", "the kernel has the syscalls, namespaces and filters of Linux containers");
}

fn check_cgroups(report: &mut Report) {
    match runtime::check_cgroups() {
        Ok(()) => report.ok("cgroups", "the memory, cpu and pids controllers are available"),
        Err(error @ runtime::CgroupError::NoMemoryController) => report.add_error("cgroups", Status::Warn, &error),
        Err(error) => report
            .add("cgroups", Status::Warn, error.to_string())
            .fix("Linux containers need cgroup v2 at /sys/fs/cgroup, with the memory, cpu and pids controllers"),
    }
}

/// The kernel loads the module on the first mount, so it need only be installed.
fn check_overlayfs(release: &str, report: &mut Report) {
    let contains = |path: &str, text: &str| fs::read_to_string(path).is_ok_and(|content| content.contains(text));
    if !contains("/proc/filesystems", "\toverlay\n")
        && !contains(&format!("/lib/modules/{release}/modules.dep"), "/overlay.ko")
    {
        report
            .add("overlayfs", Status::Warn, "the kernel has no overlayfs, which Linux containers need")
            .fix("install the kernel's modules, or use a kernel with CONFIG_OVERLAY_FS");
    }
    report.otherwise_ok("overlayfs", "available");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(check: impl FnOnce(&mut Report)) -> String {
        let mut report = Report::default();
        check(&mut report);
        report.to_json()["checks"][0]["status"].as_str().expect("a finding").to_owned()
    }

    #[test]
    fn kernel_versions_are_compared_numerically() {
        for (release, expected) in [
            ("6.6.51+rpt-rpi-v8", "ok"),
            ("10.0", "ok"),
            ("5.15.0-1", "ok"),
            ("5.10.0", "ok"),
            ("5.4.0", "fail"),
            ("4.19", "fail"),
            ("", "skip"),
        ] {
            assert_eq!(status(|report| check_kernel(release, report)), expected, "{release}");
        }
    }

    #[test]
    fn worker_without_seccomp_or_a_limit_on_files_warns() {
        let seccomp = Layers { seccomp: true, ..Layers::default() };
        for (layers, expected) in [
            (Layers { mount_namespace: true, ..seccomp }, "ok"),
            (Layers { landlock: true, ..seccomp }, "ok"),
            (Layers { user_namespace: true, ..seccomp }, "warn"),
            (Layers { mount_namespace: true, ..Layers::default() }, "warn"),
        ] {
            let mut report = Report::default();
            check_confinement(layers, &mut report);
            assert_eq!(report.to_json()["status"], expected, "{layers}");
        }
    }

    #[test]
    fn unset_clock_fails_and_unsynchronized_clock_warns() {
        assert_eq!(status(|report| check_clock(Timestamp::UNIX_EPOCH, Some(false), report)), "fail");
        assert_eq!(status(|report| check_clock(EARLIEST_PLAUSIBLE_TIME, Some(false), report)), "warn");
        assert_eq!(status(|report| check_clock(EARLIEST_PLAUSIBLE_TIME, None, report)), "ok");
    }
}
