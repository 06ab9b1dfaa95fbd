//! The engine and its pooling allocator.
//!
//! Pooled instances share their program's memory image copy-on-write, so one costs microseconds and the pages that it
//! touches. [`PoolSize`] has the number and size of the slots.

use wasmtime::{Enabled, Engine, InstanceAllocationStrategy, PoolingAllocationConfig};

use super::pool_size::{TABLES_PER_SLOT, table_elements};
use crate::PoolSize;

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
        .total_tables(slots.saturating_mul(TABLES_PER_SLOT))
        .max_core_instances_per_component(200)
        .max_memories_per_component(20)
        .max_tables_per_component(40)
        .max_memories_per_module(8)
        .max_tables_per_module(8)
        .table_elements(usize::try_from(table_elements(slot_bytes))?)
        .max_core_instance_size(4 << 20)
        .max_component_instance_size(4 << 20)
        .table_keep_resident(64 << 10)
        .max_unused_warm_slots(32)
        // The next instance would see any dirty page that the scan misses, and wasmtime does not verify that the kernel reports them all.
        // It has missed swapped pages before: https://github.com/bytecodealliance/wasmtime/pull/14357. Without the scan, keeping
        // linear memory resident saves no CPU.
        .pagemap_scan(Enabled::No);

    let mut config = wasm_compiler::engine_config(slot_bytes);
    config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool));
    Engine::new(&config)
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt};

    use proptest::{
        prelude::*,
        test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
    };
    use rustix::mm::{Advice, madvise};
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
        let engine = with_pool(PoolSize { slot_bytes: 1 << 20, ..PoolSize::with_slots(2) }).expect("create engine");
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

    /// A module with a data segment of `fill` bytes across pages 1 and 2, a table and a global.
    fn module_with_data(engine: &Engine, fill: char) -> Module {
        let data = fill.to_string().repeat(100_000);
        let text = format!(
            r#"(module (memory (export "memory") 8) (data (i32.const 70000) "{data}")
                 (table (export "table") 2 funcref) (global (export "global") (mut i32) (i32.const 0)) (func (export "f")))"#
        );
        Module::new(engine, wat::parse_str(text).expect("valid module")).expect("compile")
    }

    /// Has an effect only on a host with swap.
    fn swap_out(memory: &mut [u8]) {
        // SAFETY: the range is mapped, and this advice does not change its contents.
        unsafe { madvise(memory.as_mut_ptr().cast(), memory.len(), Advice::LinuxPageOut) }.expect("page out");
    }

    #[test]
    fn no_byte_of_an_instance_is_visible_to_the_next() {
        const GROWN_BYTES: usize = 32 << 16;
        let engine = with_pool(PoolSize::with_slots(1)).expect("create engine");
        let modules = ['a', 'b'].map(|fill| (module_with_data(&engine, fill), fill as u8));

        // One slot serves all cases, so each instance follows one of the same or the other module.
        let writes = prop::collection::vec((0..GROWN_BYTES, 1..20_000_usize), 0..120);
        let mut runner =
            TestRunner::new_with_rng(Config::with_cases(200), TestRng::deterministic_rng(RngAlgorithm::ChaCha));
        let result = runner.run(&(0..modules.len(), writes, any::<bool>()), |(number, writes, is_swapped_out)| {
            let (module, fill) = &modules[number];
            let mut store = Store::new(&engine, ());
            let instance = Instance::new(&mut store, module, &[]).expect("instantiate");
            let memory = instance.get_memory(&mut store, "memory").expect("exported memory");
            let table = instance.get_table(&mut store, "table").expect("exported table");
            let global = instance.get_global(&mut store, "global").expect("exported global");
            memory.grow(&mut store, 24).expect("grow");

            let mut pristine = vec![0; GROWN_BYTES];
            pristine[70_000..170_000].fill(*fill);
            prop_assert!(memory.data(&store) == pristine);
            prop_assert!(table.get(&mut store, 1).is_some_and(|element| element.is_null()));
            prop_assert_eq!(global.get(&mut store).i32(), Some(0));

            for (start, length) in writes {
                memory.data_mut(&mut store)[start..GROWN_BYTES.min(start + length)].fill(0xff);
            }
            let function = instance.get_func(&mut store, "f").expect("exported function");
            table.set(&mut store, 1, function.into()).expect("set element");
            global.set(&mut store, 1.into()).expect("set global");

            if is_swapped_out {
                swap_out(memory.data_mut(&mut store));
            }
            Ok(())
        });
        result.expect("every instance starts pristine");
    }

    #[test]
    fn freed_slot_releases_the_memory_of_a_large_instance() {
        let engine = with_pool(PoolSize::with_slots(1)).expect("create engine");
        let wasm = wat::parse_str(r#"(module (memory (export "memory") 64))"#).expect("valid module");
        let module = Module::new(&engine, wasm).expect("compile");
        let mut store = Store::new(&engine, ());
        let instance = Instance::new(&mut store, &module, &[]).expect("instantiate");
        let memory = instance.get_memory(&mut store, "memory").expect("exported memory").data_mut(&mut store);
        let start = memory.as_ptr().addr();
        let length = memory.len();
        memory.fill(1);
        assert_eq!(resident_bytes(start, length), 4 << 20);

        drop(store);

        assert_eq!(resident_bytes(start, length), 0);
    }
}
