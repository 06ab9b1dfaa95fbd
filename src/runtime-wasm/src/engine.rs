//! The engine and its pooling allocator.
//!
//! Pooled instances share their program's memory image copy-on-write, so one costs microseconds and the pages that it
//! touches. Each slot reserves 4 GiB of address space, which removes bounds checks, and a few memory mappings.
//! `vm.max_map_count` therefore bounds the number of slots.

use std::fs;

use wasmtime::{Enabled, Engine, InstanceAllocationStrategy, PoolingAllocationConfig};

/// Mappings of one instance and its stack.
const MAPS_PER_SLOT: u32 = 6;
/// Mappings left to the rest of the process.
const MAPS_RESERVED: u32 = 8000;
const MAX_MAP_COUNT_DEFAULT: u32 = 65_530;
/// Each slot adds 5 µs to the runtime's start, which all Pods of the node wait for after a crash. Only running commands
/// and requests occupy one.
const SLOTS_DEFAULT_MAX: u32 = 5_000;
/// Smaller pools to try if the address space is limited.
const FALLBACK_SLOTS: [u32; 3] = [1000, 100, 10];
/// Spin's limit. wasmtime's default of 20,000 rejects real programs.
const TABLE_ELEMENTS_MAX: usize = 100_000;
/// Resetting dirty pages instead of unmapping them doubles the rate of short requests. Every slot that a large instance has ever
/// used keeps this much resident, so it covers only what a small request touches.
const KEEP_RESIDENT_BYTES: usize = 128 << 10;

/// Returns the number of slots that `vm.max_map_count` allows.
pub(crate) fn default_slots() -> u32 {
    (max_map_count().saturating_sub(MAPS_RESERVED) / MAPS_PER_SLOT).clamp(10, SLOTS_DEFAULT_MAX)
}

/// Reads `vm.max_map_count`.
pub fn max_map_count() -> u32 {
    let maps = fs::read_to_string("/proc/sys/vm/max_map_count").ok().and_then(|text| text.trim().parse().ok());
    maps.unwrap_or(MAX_MAP_COUNT_DEFAULT)
}

/// Creates an engine with `slots` instance slots, or fewer if they cannot be reserved. Returns the actual number too.
pub(crate) fn new(slots: u32) -> wasmtime::Result<(Engine, u32)> {
    let mut result = with_pool(slots);
    for fewer in FALLBACK_SLOTS.into_iter().filter(|fewer| *fewer < slots) {
        let Err(error) = &result else { break };
        tracing::warn!(%error, slots = fewer, "failed to reserve the instance pool; retrying with fewer slots");
        result = with_pool(fewer);
    }
    result
}

fn with_pool(slots: u32) -> wasmtime::Result<(Engine, u32)> {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_memories(slots)
        .total_stacks(slots)
        .total_gc_heaps(slots)
        .total_component_instances(slots)
        .total_core_instances(slots.saturating_mul(50))
        .total_tables(slots.saturating_mul(4))
        .max_core_instances_per_component(200)
        .max_memories_per_component(20)
        .max_tables_per_component(40)
        .max_memories_per_module(8)
        .max_tables_per_module(8)
        .table_elements(TABLE_ELEMENTS_MAX)
        .max_core_instance_size(4 << 20)
        .max_component_instance_size(4 << 20)
        .linear_memory_keep_resident(KEEP_RESIDENT_BYTES)
        .table_keep_resident(64 << 10)
        .max_unused_warm_slots(32)
        .pagemap_scan(Enabled::Auto);

    let mut config = images::engine_config();
    config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool));
    Ok((Engine::new(&config)?, slots))
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt};

    use wasmtime::{Instance, Module, Store};

    use super::*;

    fn resident_bytes(start: usize, length: usize) -> usize {
        const PRESENT: u64 = 1 << 63;
        let page_size = rustix::param::page_size();
        let pagemap = File::open("/proc/self/pagemap").expect("open pagemap");

        let is_present = |page: &usize| {
            let mut entry = [0; size_of::<u64>()];
            pagemap.read_exact_at(&mut entry, (page * size_of::<u64>()) as u64).expect("read pagemap");
            u64::from_ne_bytes(entry) & PRESENT != 0
        };
        (start / page_size..(start + length) / page_size).filter(is_present).count() * page_size
    }

    #[test]
    fn freed_slot_releases_the_memory_of_a_large_instance() {
        let (engine, _) = with_pool(1).expect("create engine");
        let wasm = wat::parse_str(r#"(module (memory (export "memory") 64))"#).expect("valid module");
        let module = Module::new(&engine, wasm).expect("compile");
        let mut store = Store::new(&engine, ());
        let instance = Instance::new(&mut store, &module, &[]).expect("instantiate");
        let memory = instance.get_memory(&mut store, "memory").expect("exported memory").data_mut(&mut store);
        let (start, length) = (memory.as_ptr().addr(), memory.len());
        memory.fill(1);
        assert_eq!(resident_bytes(start, length), 4 << 20);

        drop(store);

        assert!(resident_bytes(start, length) <= 128 << 10);
    }
}
