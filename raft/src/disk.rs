//! Runs blocking disk I/O without stalling the async runtime.

use storage::Database;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::{JoinError, block_in_place, spawn_blocking},
};

/// Where blocking work runs: on blocking threads for a real disk, or inline in a simulation, which has a single thread
/// and a virtual clock.
#[derive(Clone, Default)]
pub(crate) enum Disk {
    #[default]
    Real,
    #[cfg(test)]
    Simulated(std::sync::Arc<crate::simulation::SlowDisk>),
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Real => "Real",
            #[cfg(test)]
            Self::Simulated(_) => "Simulated",
        })
    }
}

impl Disk {
    /// Whether blocking the thread is allowed.
    pub(crate) fn is_real(&self) -> bool {
        matches!(self, Self::Real)
    }

    /// Attaches the simulated disk, if there is one, to `database`.
    pub(crate) fn attach(&self, database: Database) -> Database {
        match self {
            Self::Real => database,
            #[cfg(test)]
            Self::Simulated(disk) => database.with_simulated_disk(disk.clone()),
        }
    }

    /// Runs `work`, which rarely blocks for long, on the current thread if possible. Handing it to another thread and
    /// back takes longer than a memtable write.
    pub(crate) async fn run_in_place<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match Handle::current().runtime_flavor() {
            RuntimeFlavor::MultiThread if self.is_real() => Ok(block_in_place(work)),
            _ => self.run(work).await,
        }
    }

    /// Runs `work` on a blocking thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match self {
            Self::Real => spawn_blocking(work).await,
            #[cfg(test)]
            Self::Simulated(_) => Ok(work()),
        }
    }
}
