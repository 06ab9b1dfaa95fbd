//! The use of the instance pool and of memory maps, for Pod admission.

use serde::{Deserialize, Serialize};

use super::RuntimeState;

/// Threads, the allocator and the binary itself.
const MAPS_BASE: u64 = 1000;
/// A slot's stack and its guard page, whether or not the slot is used.
const MAPS_PER_SLOT: u64 = 2;
const MAPS_PER_INSTANCE: u64 = 4;
const MAPS_PER_PROGRAM: u64 = 3;

/// A snapshot of the engine's resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineUsage {
    /// The size of the instance pool.
    pub slots: u32,
    /// The slots of running commands, which hold theirs until they exit.
    pub commands: u32,
    /// See [`PoolSize::commands_max`](crate::PoolSize::commands_max).
    pub commands_max: u32,
    /// An estimate of the process's memory maps. Counting them would take milliseconds.
    pub memory_maps: u64,
}

impl RuntimeState {
    /// Returns whether the node can afford to keep idle instances for minutes.
    pub(crate) fn has_spare_capacity(&self) -> bool {
        self.slots.is_mostly_free() && self.descriptors.is_mostly_free() && !self.node_memory.is_low()
    }
}

impl EngineUsage {
    pub(crate) fn of(runtime: &RuntimeState) -> Self {
        let slots = runtime.pool.slots;
        let instances = u64::from(slots).saturating_sub(runtime.slots.available().into());
        let programs = runtime.loader.loaded() as u64;

        Self {
            slots,
            commands: runtime.pool.command_slots().saturating_sub(runtime.command_slots.available_permits() as u32),
            commands_max: runtime.pool.commands_max(),
            memory_maps: MAPS_BASE
                + u64::from(slots) * MAPS_PER_SLOT
                + instances * MAPS_PER_INSTANCE
                + programs * MAPS_PER_PROGRAM,
        }
    }
}
