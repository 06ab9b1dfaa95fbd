//! The engine and its pooling allocator.
//!
//! Pooled instances share their program's memory image copy-on-write, so one costs microseconds and the pages that it
//! touches. [`PoolSize`] has the number and size of the slots.

use wasmtime::{Enabled, Engine, InstanceAllocationStrategy, PoolingAllocationConfig};

use crate::PoolSize;

/// Spin's limit. wasmtime's default of 20,000 rejects real programs.
const TABLE_ELEMENTS_MAX: usize = 100_000;
/// Resetting dirty pages instead of unmapping them doubles the rate of short requests. Every slot that a large instance has ever
/// used keeps this much resident, so it covers only what a small request touches.
const KEEP_RESIDENT_BYTES: usize = 128 << 10;

/// Creates an engine, with fewer slots if the kernel rejects the reservation, as strict overcommit does. Returns the actual size too.
pub(crate) fn new(mut size: PoolSize) -> wasmtime::Result<(Engine, PoolSize)> {
    loop {
        match with_pool(size) {
            Err(error) if size.slots / 2 >= PoolSize::SLOTS_MIN => {
                size.slots /= 2;
                tracing::warn!(%error, size.slots, "failed to reserve the instance pool; retrying with fewer slots");
            }
            result => return result.map(|engine| (engine, size)),
        }
    }
}

fn with_pool(PoolSize { slots, slot_bytes }: PoolSize) -> wasmtime::Result<Engine> {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_memories(slots)
        .max_memory_size(usize::try_from(slot_bytes)?)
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

    let mut config = images::engine_config(slot_bytes);
    config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool));
    Engine::new(&config)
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
    fn small_slot_bounds_accesses_and_growth() {
        let engine = with_pool(PoolSize { slots: 2, slot_bytes: 1 << 20 }).expect("create engine");
        let wasm = wat::parse_str(
            r#"(module (memory 1)
                 (func (export "load") (param i32) (result i32) (i32.load (local.get 0)))
                 (func (export "grow") (param i32) (result i32) (memory.grow (local.get 0))))"#,
        );
        let module = Module::new(&engine, wasm.expect("valid module")).expect("compile");
        let mut store = Store::new(&engine, ());
        store.set_epoch_deadline(1);
        let instances = [(); 2].map(|()| Instance::new(&mut store, &module, &[]).expect("instantiate"));

        for instance in instances {
            let mut call = |name, argument: u32| {
                let function = instance.get_typed_func::<u32, i32>(&mut store, name).expect("exported function");
                function.call(&mut store, argument).ok()
            };
            assert_eq!(call("load", 64 << 10), None);
            assert_eq!([call("grow", 15), call("grow", 1)], [Some(1), Some(-1)]);
            assert_eq!(call("load", (1 << 20) - 4), Some(0));
            // The second slot starts 33 MiB after the first.
            assert_eq!([1 << 20, 33 << 20, u32::MAX].map(|address| call("load", address)), [None; 3]);
        }
    }

    #[test]
    fn freed_slot_releases_the_memory_of_a_large_instance() {
        let engine = with_pool(PoolSize::with_slots(1)).expect("create engine");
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
