//! The options of `agent` and `up` that set a node's capacity, and their defaults for this host.

use apimachinery::quantity::Quantity;
use clap::Args;
use cli_base::{CliError, heading};
use images::MEMORY_RESERVATION_MAX;
use kubelet::Reservation;
use runtime::{HostLimits, PoolSize};

use crate::DaemonError;

/// The extended resource by which a node reports how many Wasm commands it runs at once.
pub const WASM_COMMANDS: &str = "coracle.dev/wasm-commands";
const PODS_DEFAULT_MAX: u64 = 11_000;
/// The RAM of an idle HTTP Pod, which is the smallest, with a margin for the node itself.
const RAM_PER_POD: u64 = 128 << 10;
const MEBIBYTE: u64 = 1 << 20;

/// The limits on Pods, containers and Wasm instances.
#[derive(Debug, Args, Clone, Default)]
#[command(next_help_heading = heading::CAPACITY)]
pub struct CapacityOptions {
    /// Maximum number of Pods on this node. Defaults to one per 128 KiB of RAM, and at most 11000
    #[arg(long, env = "CORACLE_MAX_PODS", value_name = "COUNT")]
    max_pods: Option<u32>,
    /// Maximum number of Wasm commands and requests that run at once. Defaults to what RAM and address space allow, and
    /// at most 6600
    #[arg(long, env = "CORACLE_WASM_MAX_INSTANCES", value_name = "COUNT", value_parser = instances())]
    wasm_max_instances: Option<u32>,
    /// Maximum linear memory of a Wasm instance, such as 256Mi. Defaults to 4Gi, or less in a small address space
    #[arg(long, env = "CORACLE_WASM_MAX_MEMORY", value_name = "QUANTITY", value_parser = SlotSize::parse)]
    wasm_max_memory: Option<SlotSize>,
    /// Soft limit on open files in Linux containers. Defaults to 1048576, and is capped by the node's hard limit
    #[arg(long, env = "CORACLE_CONTAINER_OPEN_FILES", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(64..))]
    pub container_open_files: Option<u32>,
    /// Resources for the host's own processes, which Pods cannot request: cpu, memory and ephemeral-storage
    #[arg(long, env = "CORACLE_SYSTEM_RESERVED", value_name = "RESOURCE=QUANTITY", value_delimiter = ',', value_parser = reserved)]
    system_reserved: Vec<String>,
    /// Resources for Coracle itself. They are added to --system-reserved
    #[arg(long, env = "CORACLE_KUBE_RESERVED", value_name = "RESOURCE=QUANTITY", value_delimiter = ',', value_parser = reserved)]
    kube_reserved: Vec<String>,
}

/// Validates one pair, so that the configuration loader rejects what the node would.
fn reserved(pair: &str) -> Result<String, String> {
    let pair = pair.to_owned();
    Reservation::parse(std::slice::from_ref(&pair)).map_err(|error| error.to_string())?;
    Ok(pair)
}

impl CapacityOptions {
    /// Returns the node's Pod capacity.
    pub fn max_pods(&self, host: &HostLimits) -> u32 {
        self.max_pods.unwrap_or((host.memory / RAM_PER_POD).min(PODS_DEFAULT_MAX) as u32)
    }

    /// Returns the sum of `--system-reserved` and `--kube-reserved`.
    ///
    /// # Errors
    /// Fails if either is malformed.
    pub fn reservation(&self) -> Result<Reservation, CliError> {
        let parse = |flag: &str, pairs: &[String]| {
            Reservation::parse(pairs).map_err(|error| CliError::Usage(format!("invalid {flag}: {error}")))
        };
        let system = parse("--system-reserved", &self.system_reserved)?;
        Ok(system.saturating_add(parse("--kube-reserved", &self.kube_reserved)?))
    }

    /// Returns the size of the instance pool.
    ///
    /// # Errors
    /// Fails if the pool does not fit into the address space.
    pub fn pool(&self, host: &HostLimits) -> Result<PoolSize, DaemonError> {
        Ok(PoolSize::choose(host, self.wasm_max_instances, self.wasm_max_memory.map(SlotSize::bytes))?)
    }

    /// Whether the operator has set a dimension of the pool.
    pub fn sets_pool(&self) -> bool {
        self.wasm_max_instances.is_some() || self.wasm_max_memory.is_some()
    }
}

/// Reads the limits of this host. Unknown RAM limits nothing.
pub fn host_limits() -> HostLimits {
    HostLimits::read(kubelet::memory_capacity().unwrap_or(u64::MAX))
}

/// Parses a number of instance slots.
pub fn instances() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(i64::from(PoolSize::SLOTS_MIN)..=1_000_000)
}

/// The size of an instance slot. It is not a plain number, because `config.yaml` would then reject a quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotSize(u64);

impl SlotSize {
    /// Parses a quantity, and rounds it up to whole mebibytes.
    ///
    /// # Errors
    /// Fails unless it is between 1Mi and 4Gi.
    pub fn parse(text: &str) -> Result<Self, String> {
        let bytes = text.parse::<Quantity>().ok().and_then(|quantity| u64::try_from(quantity.value()).ok());
        let bytes = bytes.filter(|bytes| (MEBIBYTE..=MEMORY_RESERVATION_MAX).contains(bytes));
        Ok(Self(bytes.ok_or("expected a quantity between 1Mi and 4Gi")?.next_multiple_of(MEBIBYTE)))
    }

    /// The size in bytes.
    pub fn bytes(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_size_is_a_quantity_within_bounds() {
        let mebibytes = |text| SlotSize::parse(text).ok().map(|size| size.bytes() >> 20);
        assert_eq!(["256Mi", "4Gi", "100M", "1048576"].map(mebibytes), [256, 4096, 96, 1].map(Some));
        assert_eq!(["", "512", "-1Gi", "5Gi", "1e30", "much"].map(mebibytes), [None; 6]);
    }

    #[test]
    fn pod_capacity_follows_ram_unless_it_is_set() {
        let max_pods = |max_pods, memory| {
            let options = CapacityOptions { max_pods, ..CapacityOptions::default() };
            options.max_pods(&HostLimits { memory, ..host_limits() })
        };
        assert_eq!(
            [max_pods(None, 512 << 20), max_pods(None, u64::MAX), max_pods(Some(9000), 1)],
            [4096, 11_000, 9000]
        );
    }
}
