//! Pod-level limits, and in-place updates of container limits.
//!
//! libcontainer sets a container's initial limits. It is not used here because it reads the mount table a dozen times
//! per cgroup, which would slow down Pod start-up.

use std::fs;

use cri::v1;

use super::{Cgroup, CgroupError, failed};
use crate::spec::resources::{Swap, memory_and_swap};

/// A cgroup file name and the value to write to it.
type Setting = (String, String);

const MEMSW_LIMIT: &str = "memory.memsw.limit_in_bytes";

impl Cgroup {
    /// Drops the huge pages limits of zero on a host without the hugetlb controller. The upstream kubelet sends one for
    /// each page size with every container.
    ///
    /// # Errors
    /// Fails if such a host is to allow some huge pages, which it could not limit, or if a memory limit has no controller.
    pub fn applicable(
        &self,
        mut resources: v1::LinuxContainerResources,
    ) -> Result<v1::LinuxContainerResources, CgroupError> {
        if resources.memory_limit_in_bytes > 0 && !self.has_controller("memory") {
            return Err(CgroupError::NoMemoryController);
        }

        if !resources.hugepage_limits.is_empty() && !self.has_controller("hugetlb") {
            if resources.hugepage_limits.iter().any(|pages| pages.limit > 0) {
                return Err(CgroupError::NoLimit("hugetlb controller, which huge pages limits need".to_owned()));
            }
            resources.hugepage_limits.clear();
        }
        Ok(resources)
    }

    /// Applies `resources`. Zero or empty fields are left unchanged, and -1 means unlimited.
    ///
    /// # Errors
    /// Fails if a write fails or the host lacks the controller.
    pub fn limit(&self, resources: &v1::LinuxContainerResources) -> Result<(), CgroupError> {
        let resources = &self.applicable(resources.clone())?;
        let settings = if self.is_unified() {
            let cpu = self.file("cpu.max").and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
            v2_settings(resources, self.swap(), &cpu)
        } else {
            v1_settings(resources, self.swap())
        };

        let path = |name: &str| self.file(name).ok_or_else(|| CgroupError::NoLimit(name.to_owned()));
        if let Some((name, value)) = settings.iter().find(|(name, _)| name == MEMSW_LIMIT) {
            // The memory limit may never exceed the memory+swap limit. Writing the latter both first and last handles
            // growing and shrinking.
            let _ = fs::write(path(name)?, value);
        }

        for (name, value) in &settings {
            let path = path(name)?;
            fs::write(&path, value).map_err(failed("set a limit on", &path))?;
        }
        Ok(())
    }
}

fn v1_settings(resources: &v1::LinuxContainerResources, swap: Swap) -> Vec<Setting> {
    let memsw = if swap == Swap::WithMemory { memory_and_swap(resources) } else { 0 };
    let numbers = [
        ("cpu.shares", resources.cpu_shares.max(0)),
        ("cpu.cfs_period_us", resources.cpu_period),
        ("cpu.cfs_quota_us", resources.cpu_quota),
        ("memory.limit_in_bytes", resources.memory_limit_in_bytes),
        (MEMSW_LIMIT, memsw),
    ];
    let numbers = numbers.into_iter().filter(|(_, number)| *number != 0);
    let mut settings: Vec<Setting> = numbers.map(|(name, number)| (name.to_owned(), number.to_string())).collect();
    let pages = resources.hugepage_limits.iter();
    settings
        .extend(pages.map(|pages| (format!("hugetlb.{}.limit_in_bytes", pages.page_size), pages.limit.to_string())));

    // `pids.max` has the same name in v1. The other `unified` keys exist only in v2.
    settings.extend(resources.unified.get_key_value("pids.max").map(|(name, value)| (name.clone(), value.clone())));
    settings.extend(cpuset_settings(resources));
    settings
}

fn v2_settings(resources: &v1::LinuxContainerResources, swap: Swap, cpu: &str) -> Vec<Setting> {
    let number = |number: i64| if number < 0 { "max".to_owned() } else { number.to_string() };
    let mut settings = Vec::new();
    let mut set = |name: &str, value: String| settings.push((name.to_owned(), value));
    if resources.cpu_shares > 0 {
        set("cpu.weight", weight(resources.cpu_shares).to_string());
    }

    if (resources.cpu_quota, resources.cpu_period) != (0, 0) {
        // `cpu.max` holds both values, so keep the current one where none is given.
        let mut current = cpu.split_whitespace();
        let [quota, period] = [current.next().unwrap_or("max"), current.next().unwrap_or("100000")];
        let or = |given: i64, current: &str| if given == 0 { current.to_owned() } else { number(given) };
        set("cpu.max", format!("{} {}", or(resources.cpu_quota, quota), or(resources.cpu_period, period)));
    }

    let memory = resources.memory_limit_in_bytes;
    if memory != 0 {
        set("memory.max", number(memory));
    }
    if memory > 0 && swap == Swap::Separate {
        set("memory.swap.max", memory_and_swap(resources).saturating_sub(memory).max(0).to_string());
    }

    for pages in &resources.hugepage_limits {
        set(&format!("hugetlb.{}.max", pages.page_size), pages.limit.to_string());
    }
    settings.extend(resources.unified.iter().map(|(name, value)| (name.clone(), value.clone())));
    settings.extend(cpuset_settings(resources));
    settings
}

/// Returns the cpuset settings, which are the same in v1 and v2.
fn cpuset_settings(resources: &v1::LinuxContainerResources) -> impl Iterator<Item = Setting> {
    let cpuset_settings = [("cpuset.cpus", &resources.cpuset_cpus), ("cpuset.mems", &resources.cpuset_mems)];
    cpuset_settings.into_iter().filter(|(_, set)| !set.is_empty()).map(|(name, set)| (name.to_owned(), set.clone()))
}

/// Converts v1 CPU shares (2 to 262144, default 1024) to a v2 weight (1 to 10000, default 100), using the quadratic
/// mapping that runc and crun share.
fn weight(shares: i64) -> u32 {
    let shares = u32::try_from(shares.clamp(2, 1 << 18)).expect("the value is clamped");
    let doublings = f64::from(shares).log2();
    let power = (doublings * doublings + 125.0 * doublings) / 612.0 - 7.0 / 34.0;
    // The cast is safe after clamping.
    10f64.powf(power).ceil().clamp(1.0, 10_000.0) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(settings: &[Setting]) -> String {
        settings.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_given_resources_are_written_in_v1_and_v2() {
        let resources = v1::LinuxContainerResources {
            cpu_shares: 1024,
            cpu_quota: 20_000,
            memory_limit_in_bytes: 1 << 20,
            unified: [("pids.max".to_owned(), "50".to_owned())].into(),
            ..Default::default()
        };
        let first = "cpu.shares=1024, cpu.cfs_quota_us=20000, memory.limit_in_bytes=1048576, pids.max=50";
        assert_eq!(text(&v1_settings(&resources, Swap::Absent)), first);

        let second = "cpu.weight=100, cpu.max=20000 50000, memory.max=1048576, memory.swap.max=0, pids.max=50";
        assert_eq!(text(&v2_settings(&resources, Swap::Separate, "max 50000\n")), second);
        let lifted = v1::LinuxContainerResources { cpu_quota: -1, memory_limit_in_bytes: -1, ..Default::default() };
        assert_eq!(text(&v2_settings(&lifted, Swap::Separate, "1 2")), "cpu.max=max 2, memory.max=max");
        assert!(v1_settings(&Default::default(), Swap::WithMemory).is_empty());
        assert!(v2_settings(&Default::default(), Swap::Separate, "1 2").is_empty());
    }

    #[test]
    fn weight_maps_minimum_default_and_maximum_shares() {
        assert_eq!([2, 1024, 1 << 18, i64::MAX].map(weight), [1, 100, 10_000, 10_000]);
    }
}
