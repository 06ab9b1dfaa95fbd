//! Node capacity and system information, read from the operating system.

use std::{collections::BTreeMap, path::Path};

use k8s_openapi::{api::core::v1::NodeSystemInfo, apimachinery::pkg::api::resource::Quantity};

use super::Reservation;
use crate::{
    config::ConfigError,
    eviction::{self, EvictionSettings, Signal},
};

/// The node's resource capacity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capacity {
    /// The number of CPUs.
    pub cpus: usize,
    /// Memory in bytes.
    pub memory: u64,
    /// The size in bytes of the filesystem that holds the kubelet's root directory.
    pub storage: u64,
    /// Maximum number of Pods.
    pub pods: u32,
    /// Bytes of memory and storage that hard eviction thresholds exclude from allocatable.
    pub reserved: [u64; 2],
    /// The resources that the operator excludes from allocatable as well.
    pub reservation: Reservation,
    /// Extended resources, by name.
    pub extended: BTreeMap<String, u32>,
}

impl Capacity {
    /// Measures the host's capacity, subject to the limits of the enclosing cgroup.
    pub fn read(root: &Path, pods: u32, eviction: &EvictionSettings) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let memory = memory_capacity().unwrap_or(0);
        let storage = fs_utils::filesystem::Space::of(root).map_or(0, |space| space.capacity);
        let reserved = [eviction.reserved(Signal::Memory, memory), eviction.reserved(Signal::NodeFs, storage)];
        Self { cpus, memory, storage, pods, reserved, reservation: Reservation::default(), extended: BTreeMap::new() }
    }

    /// Withholds `reservation` from Pods.
    ///
    /// # Errors
    /// Fails if it leaves them nothing of a resource.
    pub fn reserve(self, reservation: Reservation) -> Result<Self, ConfigError> {
        let capacity = Self { reservation, ..self };
        let reserved = [
            ("cpu", reservation.milli_cpu),
            ("memory", reservation.memory),
            ("ephemeral-storage", reservation.storage),
        ];
        for ((resource, reserved), left) in reserved.into_iter().zip(capacity.unreserved()) {
            if reserved > 0 && left == 0 {
                return Err(ConfigError(format!(
                    "no {resource} is left for Pods; lower --system-reserved or --kube-reserved"
                )));
            }
        }
        Ok(capacity)
    }

    /// Returns the node's `status.capacity`.
    pub fn capacity(&self) -> BTreeMap<String, Quantity> {
        self.list([self.milli_cpu(), self.memory, self.storage])
    }

    /// Returns the node's `status.allocatable`.
    pub fn allocatable(&self) -> BTreeMap<String, Quantity> {
        self.list(self.unreserved())
    }

    fn milli_cpu(&self) -> u64 {
        self.cpus as u64 * 1000
    }

    /// Returns the allocatable CPU, memory and storage.
    fn unreserved(&self) -> [u64; 3] {
        let [memory, storage] = self.reserved;
        [
            self.milli_cpu().saturating_sub(self.reservation.milli_cpu),
            self.memory.saturating_sub(memory).saturating_sub(self.reservation.memory),
            self.storage.saturating_sub(storage).saturating_sub(self.reservation.storage),
        ]
    }

    fn list(&self, [milli_cpu, memory, storage]: [u64; 3]) -> BTreeMap<String, Quantity> {
        let cpu = if milli_cpu.is_multiple_of(1000) { (milli_cpu / 1000).to_string() } else { format!("{milli_cpu}m") };
        [
            ("cpu", cpu),
            ("memory", format!("{}Ki", memory / 1024)),
            ("ephemeral-storage", format!("{}Ki", storage / 1024)),
            ("pods", self.pods.to_string()),
        ]
        .into_iter()
        .chain(self.extended.iter().map(|(name, count)| (name.as_str(), count.to_string())))
        .map(|(name, quantity)| (name.to_owned(), Quantity(quantity)))
        .collect()
    }
}

/// Returns the host's RAM in bytes, or the limit of the enclosing cgroup if that is lower.
pub fn memory_capacity() -> Option<u64> {
    u64::try_from(eviction::memory()?.capacity).ok()
}

/// Returns the node's `status.nodeInfo`.
pub(super) fn system_info(version: &str, runtime: &str) -> NodeSystemInfo {
    let read = |path: &str| std::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default();
    let machine_id = [read("/etc/machine-id"), read("/var/lib/dbus/machine-id")];
    let machine_id = machine_id.into_iter().find(|id| !id.is_empty()).unwrap_or_default();

    // Only root can read the product UUID. The machine ID is the fallback.
    let system_uuid = Some(read("/sys/class/dmi/id/product_uuid")).filter(|id| !id.is_empty());
    let os_image = read("/etc/os-release")
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .map(|name| name.trim_matches('"').to_owned());

    NodeSystemInfo {
        architecture: apimachinery::architecture().to_owned(),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
        container_runtime_version: runtime.to_owned(),
        kernel_version: read("/proc/sys/kernel/osrelease"),
        kube_proxy_version: String::new(),
        kubelet_version: version.to_owned(),
        system_uuid: system_uuid.unwrap_or_else(|| machine_id.clone()),
        machine_id,
        operating_system: "linux".to_owned(),
        os_image: os_image.unwrap_or_else(|| "Linux".to_owned()),
        swap: None,
    }
}

#[cfg(test)]
mod tests {
    use runtime_ipc::node_memory::meminfo;

    use super::*;

    #[test]
    fn capacity_is_read_from_the_kernel() {
        assert_eq!(meminfo("MemFree: 1 kB\nMemTotal:       16384 kB\n", "MemTotal"), Some(16384 * 1024));
        assert_eq!(meminfo("nothing", "MemTotal"), None);
        let hard = ["memory.available<1Mi".to_owned()];
        let eviction = EvictionSettings::parse(&hard, &[], &[], &[], Default::default()).expect("valid settings");
        let capacity = Capacity::read(Path::new("/"), 7, &eviction);
        assert!(capacity.cpus > 0 && capacity.memory > 0 && capacity.storage > 0);
        assert_eq!(capacity.reserved, [1 << 20, 0]);
        assert_eq!(capacity.capacity()["pods"].0, "7");
    }

    #[test]
    fn reservation_lowers_allocatable_and_must_leave_something() {
        let host = Capacity {
            cpus: 2,
            memory: 8 << 10,
            storage: 8 << 10,
            pods: 1,
            reserved: [1 << 10, 0],
            reservation: Reservation::default(),
            extended: BTreeMap::new(),
        };
        let reservation = Reservation { milli_cpu: 500, memory: 2 << 10, storage: 4 << 10 };

        let reserved = host.clone().reserve(reservation).expect("it fits");
        let allocatable = reserved.allocatable();
        assert_eq!(
            ["cpu", "memory", "ephemeral-storage"].map(|name| allocatable[name].0.as_str()),
            ["1500m", "5Ki", "4Ki"]
        );
        assert_eq!(reserved.capacity(), host.capacity());

        let error =
            host.reserve(Reservation { memory: 7 << 10, ..reservation }).expect_err("the threshold takes the rest");
        assert!(error.to_string().starts_with("no memory is left"), "{error}");
    }
}
