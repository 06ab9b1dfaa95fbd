//! `bench idle`: memory, CPU and disk writes of an idle cluster.

use std::time::{Duration, Instant};

use crate::{
    Arguments,
    error::BenchError,
    processes::{TICKS_PER_SECOND, usage},
    report::Report,
};

/// Long enough to cover several runs of tasks with a ten-second period.
const WINDOW: Duration = Duration::from_secs(60);

pub async fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let before = usage(&arguments.process);
    if before.processes == 0 {
        return Err(BenchError::Other(format!(
            "failed to find a process named {:?}; set --process",
            arguments.process
        )));
    }

    let started = Instant::now();
    tokio::time::sleep(WINDOW).await;
    let after = usage(&arguments.process);
    let seconds = started.elapsed().as_secs_f64();
    report.record("idle: memory of all processes (PSS)", "MB", after.memory as f64 / 1e6);
    let busy = after.ticks.saturating_sub(before.ticks) as f64 / TICKS_PER_SECOND;
    report.record("idle: processor", "% of a core", 100.0 * busy / seconds);
    report.record("idle: written", "bytes/s", after.written.saturating_sub(before.written) as f64 / seconds);
    Ok(())
}
