//! Sizes the instance pool for the host.
//!
//! The pool reserves address space for every slot up front. A slot of 4 GiB needs no bounds checks, but only 63 of those fit a
//! kernel with 39-bit addresses, such as Raspberry Pi OS has. Such a host gets smaller slots, and code with bounds checks.

use std::fs;

use images::MEMORY_RESERVATION_MAX;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

/// Mappings of one instance and its stack.
const MAPS_PER_SLOT: u32 = 6;
/// Mappings left to the rest of the process.
const MAPS_RESERVED: u32 = 8000;
/// The kernel's default for `vm.max_map_count`.
pub const MAX_MAP_COUNT_DEFAULT: u32 = 65_530;
/// Address space of a slot besides its linear memory and its tables: a guard region of 32 MiB, and a stack.
const SLOT_OVERHEAD_BYTES: u64 = 35 << 20;
pub(super) const TABLES_PER_SLOT: u32 = 4;
/// Spin's limit on a table. wasmtime's default of 20,000 rejects real programs.
const TABLE_ELEMENTS_MIN: u64 = 100_000;
/// Beyond that, a table has one element for this many bytes of a slot.
const SLOT_BYTES_PER_TABLE_ELEMENT: u64 = 4096;
/// The RAM of a small command and its Pod.
const RAM_PER_SLOT: u64 = 512 << 10;
/// Each slot adds 5 µs to the runtime's start, which all Pods of the node wait for after a crash. Only running commands
/// and requests occupy one. A lone Pod's share of this many holds 5,000 streams.
pub(crate) const SLOTS_DEFAULT_MAX: u32 = 6_600;
const SLOTS_DEFAULT_MIN: u32 = 10;
/// A tenant gets the node's slots divided by this, but no fewer than [`TENANT_SLOTS_MIN`] if the node has them.
const TENANT_DIVISOR: u32 = 6;
const TENANT_SLOTS_MIN: u32 = 1024;
/// By default, slots shrink only until this many fit.
const SLOTS_SUFFICIENT: u32 = 400;
/// Slots never shrink below this by themselves. Python and JavaScript guests need tens of megabytes.
const SLOT_BYTES_DEFAULT_MIN: u64 = 128 << 20;

/// The properties of a host that limit the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostLimits {
    /// The most bytes that a process can reserve in one piece.
    pub address_space: u64,
    /// RAM in bytes.
    pub memory: u64,
    /// `vm.max_map_count`.
    pub max_map_count: u32,
}

impl HostLimits {
    /// Reads the limits of this process, on a node with `memory` bytes of RAM.
    pub fn read(memory: u64) -> Self {
        // A trial reservation would make the allocations of other threads fail while it lasts. Instead: the kernel stores the
        // executable's name at the top of the address space, and loads the executable at two thirds of it.
        let top = (rustix::param::linux_execfn().as_ptr().addr() as u64).next_power_of_two();
        let address_space = (top / 3 * 2).min(getrlimit(Resource::As).current.unwrap_or(u64::MAX));
        Self { address_space, memory, max_map_count: max_map_count() }
    }

    /// Returns how many slots of `slot_bytes` fit. A quarter of the address space is left to the rest of the process.
    fn slots_of(&self, slot_bytes: u64) -> u32 {
        let table_bytes = u64::from(TABLES_PER_SLOT) * table_elements(slot_bytes) * size_of::<usize>() as u64;
        let slots = self.address_space / 4 * 3 / slot_bytes.saturating_add(SLOT_OVERHEAD_BYTES + table_bytes);
        u32::try_from(slots).unwrap_or(u32::MAX)
    }

    /// Returns how many instances the RAM and the memory maps allow.
    fn instances(&self) -> u32 {
        // Rounded, so that a kernel update or a balloon driver does not change the result.
        let memory = self.memory.checked_next_power_of_two().unwrap_or(u64::MAX);
        let by_memory = u32::try_from(memory / RAM_PER_SLOT).unwrap_or(u32::MAX);
        let by_maps = self.max_map_count.saturating_sub(MAPS_RESERVED) / MAPS_PER_SLOT;
        by_memory.min(by_maps).clamp(SLOTS_DEFAULT_MIN, SLOTS_DEFAULT_MAX)
    }
}

/// Returns the limit on a table in a pool with slots of `slot_bytes`.
pub(super) fn table_elements(slot_bytes: u64) -> u64 {
    (slot_bytes / SLOT_BYTES_PER_TABLE_ELEMENT).max(TABLE_ELEMENTS_MIN)
}

/// Reads `vm.max_map_count`.
pub fn max_map_count() -> u32 {
    let maps = fs::read_to_string("/proc/sys/vm/max_map_count").ok().and_then(|text| text.trim().parse().ok());
    maps.unwrap_or(MAX_MAP_COUNT_DEFAULT)
}

/// The dimensions of the instance pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSize {
    /// The maximum number of live instances.
    pub slots: u32,
    /// The maximum size of a linear memory. Machine code is valid for one value only.
    pub slot_bytes: u64,
}

/// The address space is too small for the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed to size the WebAssembly instance pool: {} instances of {}Mi do not fit into {}Gi of address space; lower \
     --wasm-max-instances or --wasm-max-memory, or raise LimitAS (ulimit -v)",
    .pool.slots, .pool.slot_bytes >> 20, .address_space >> 30
)]
pub struct PoolSizeError {
    pool: PoolSize,
    address_space: u64,
}

impl PoolSize {
    /// One slot for a command and one for requests.
    pub const SLOTS_MIN: u32 = 2;

    /// Returns a pool whose code needs no bounds checks.
    pub fn with_slots(slots: u32) -> Self {
        Self { slots, slot_bytes: MEMORY_RESERVATION_MAX }
    }

    /// Chooses the dimensions that the operator has not given.
    ///
    /// # Errors
    /// Fails if the pool does not fit into the address space.
    pub fn choose(host: &HostLimits, slots: Option<u32>, slot_bytes: Option<u64>) -> Result<Self, PoolSizeError> {
        let needed = slots.unwrap_or_else(|| host.instances().min(SLOTS_SUFFICIENT));
        let slot_bytes = slot_bytes.unwrap_or_else(|| {
            let mut bytes = MEMORY_RESERVATION_MAX;
            while bytes > SLOT_BYTES_DEFAULT_MIN && host.slots_of(bytes) < needed {
                bytes /= 2;
            }
            bytes
        });

        let fitting = host.slots_of(slot_bytes);
        let slots = slots.unwrap_or_else(|| host.instances().min(fitting).max(Self::SLOTS_MIN));
        let pool = Self { slots, slot_bytes };
        if slots <= fitting { Ok(pool) } else { Err(PoolSizeError { pool, address_space: host.address_space }) }
    }

    /// Returns the pool of a process that runs only one namespace or Pod. Unused slots cost start-up time and kernel memory.
    #[must_use]
    pub fn for_tenant(self) -> Self {
        Self { slots: (self.slots / TENANT_DIVISOR).max(TENANT_SLOTS_MIN).min(self.slots), ..self }
    }

    /// Returns the number of running commands from which new Pods are rejected. It leaves slots to restarts, exec and requests.
    pub fn commands_max(self) -> u32 {
        self.slots.saturating_sub(2 * self.request_slots()).max(1)
    }

    /// Returns how many slots commands may occupy.
    pub(crate) fn command_slots(self) -> u32 {
        self.slots.saturating_sub(self.request_slots()).max(1)
    }

    /// The slots that only HTTP requests use.
    fn request_slots(self) -> u32 {
        self.slots.div_ceil(20)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GIB: u64 = 1 << 30;

    fn host(address_space: u64, memory: u64) -> HostLimits {
        HostLimits { address_space, memory, max_map_count: MAX_MAP_COUNT_DEFAULT }
    }

    fn choose(host: HostLimits, slots: Option<u32>, mebibytes: Option<u64>) -> Option<(u32, u64)> {
        let pool = PoolSize::choose(&host, slots, mebibytes.map(|mebibytes| mebibytes << 20)).ok()?;
        Some((pool.slots, pool.slot_bytes >> 20))
    }

    #[test]
    fn default_pool_follows_address_space_memory_and_maps() {
        let large = 87_000 * GIB;
        assert_eq!(choose(host(large, 24 * GIB), None, None), Some((6600, 4096)));
        assert_eq!(choose(host(large, 430 << 20), None, None), Some((1024, 4096)));
        assert_eq!(choose(HostLimits { max_map_count: 14_000, ..host(large, GIB) }, None, None), Some((1000, 4096)));
        assert_eq!(choose(host(340 * GIB, 430 << 20), None, None), Some((473, 512)));
        assert_eq!(choose(host(8 * GIB, GIB), None, None), Some((37, 128)));
    }

    #[test]
    fn one_given_dimension_determines_the_other() {
        let host = host(340 * GIB, 8 * GIB);
        assert_eq!(choose(host, Some(50), None), Some((50, 4096)));
        assert_eq!(choose(host, Some(1500), None), Some((1500, 128)));
        assert_eq!(choose(host, None, Some(4096)), Some((62, 4096)));
        assert_eq!(choose(host, Some(4000), Some(16)), Some((4000, 16)));
    }

    #[test]
    fn pool_that_does_not_fit_is_rejected() {
        assert_eq!(choose(host(340 * GIB, GIB), Some(4000), None), None);
        assert_eq!(choose(host(340 * GIB, GIB), Some(64), Some(4096)), None);
        assert_eq!(choose(host(8 * GIB, GIB), None, Some(4096)), None);
    }

    #[test]
    fn address_space_is_read_from_the_kernel() {
        let local = 0;
        let address_space = HostLimits::read(0).address_space;
        assert!((GIB..2 * (&raw const local).addr() as u64).contains(&address_space), "{address_space}");
    }

    proptest! {
        #[test]
        fn default_pool_fits_and_leaves_slots_to_requests(address_space in GIB..1 << 48, memory: u64, max_map_count: u32) {
            let pool = PoolSize::choose(&HostLimits { address_space, memory, max_map_count }, None, None)?;

            prop_assert!(u64::from(pool.slots) * (pool.slot_bytes + SLOT_OVERHEAD_BYTES) < address_space);
            prop_assert!(pool.commands_max() <= pool.command_slots() && pool.command_slots() < pool.slots);
        }
    }
}
