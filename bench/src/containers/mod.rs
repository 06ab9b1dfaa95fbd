//! `bench containers`: Coracle's Linux runtime compared with containerd (runc and crun) and with bare crun.
//!
//! The methodology is described in `docs/internals/benchmarks.md`.

mod bare_crun;
pub mod images;
mod pod;
mod runtime;

use std::{
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use rustix::{
    mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount},
    thread::{UnshareFlags, unshare_unsafe},
};
use tokio::runtime::Handle;

use self::{images::Registry, pod::Pod, runtime::Runtime};
use crate::{
    Arguments,
    deadline::{with_deadline, with_timeout},
    error::BenchError,
    processes::Processes,
    report::{Report, progress},
};

/// Number of Pods created or deleted concurrently.
const CONCURRENCY: usize = 16;
const PULLS: usize = 3;
/// An operation may start or delete all Pods.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(300);

/// Benchmarks every runtime.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let runtime = Handle::current();
    let work = || {
        // Child processes inherit the mount namespace of the thread that spawns them.
        hide_unified_cgroups().map_err(|errno| BenchError::file("/proc/self/ns/mnt")(errno.into()))?;
        runtime.block_on(measure_all(arguments, report))
    };
    tokio::task::block_in_place(|| thread::scope(|scope| scope.spawn(work).join()))
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Unmounts the cgroup v2 hierarchy of a hybrid host, in a new mount namespace.
fn hide_unified_cgroups() -> rustix::io::Result<()> {
    // SAFETY: only the mount namespace is unshared, not the file descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    // Not mounted unless the host is in hybrid mode.
    let _ = unmount("/sys/fs/cgroup/unified", UnmountFlags::DETACH);
    Ok(())
}

async fn measure_all(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    progress("containers: preparing images");
    let registry = Registry::start().await?;
    for name in ["coracle", "containerd with runc", "containerd with crun"] {
        let runtime = with_deadline(name, Runtime::start(name, arguments, dir.path(), &registry)).await?;
        let outcome = measure_runtime(&runtime, arguments, &registry, report).await;
        // Shut down after a failure too, or the containers would keep running.
        timed(runtime.shut_down()).await?;
        outcome?;
    }
    with_timeout(OPERATION_TIMEOUT, "crun", bare_crun::measure(arguments.rounds(), dir.path(), &registry, report)).await
}

async fn measure_runtime(
    runtime: &Runtime,
    arguments: &Arguments,
    registry: &Registry,
    report: &mut Report,
) -> Result<(), BenchError> {
    let name = runtime.name;
    timed(runtime.pull(&registry.busybox())).await?;
    // Warm up, since the first Pod starts with cold caches.
    timed(async { Pod::start(runtime, registry).await?.delete(runtime).await }).await?;

    progress(&format!("{name}: sequential Pods"));
    let (mut starts, mut execs, mut deletes) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds() {
        let (pod, elapsed) = timed(Pod::start(runtime, registry)).await?;
        starts.push(elapsed);
        execs.push(timed(pod.exec(runtime)).await?.1);
        deletes.push(timed(pod.delete(runtime)).await?.1);
    }

    report.record_latencies(format!("{name}: creation to running"), &starts);
    report.record_latencies(format!("{name}: exec"), &execs);
    report.record_latencies(format!("{name}: deletion"), &deletes);

    let count = arguments.containers;
    progress(&format!("{name}: {count} Pods"));
    let before = Processes::All.usage();
    let starting = stream::iter(0..count).map(|_| Pod::start(runtime, registry)).buffer_unordered(CONCURRENCY);
    let (pods, elapsed) = timed(starting.try_collect::<Vec<_>>()).await?;
    report.record(format!("{name}: {count} Pods to running"), "s", elapsed.as_secs_f64());

    let grown = Processes::All.usage().memory - before.memory;
    report.record(format!("{name}: memory per Pod"), "kB", grown / 1e3 / count as f64);
    let shims = Processes::Named(runtime.shim.to_owned()).usage();
    let per_shim = shims.memory / 1e3 / shims.processes.max(1) as f64;
    report.record(format!("{name}: memory per {}", runtime.shim), "kB", per_shim);
    let deletions = stream::iter(pods).map(|pod| pod.delete(runtime)).buffer_unordered(CONCURRENCY);
    let ((), elapsed) = timed(deletions.try_collect()).await?;
    report.record(format!("{name}: deleting {count} Pods"), "s", elapsed.as_secs_f64());

    progress(&format!("{name}: pulling"));
    let mut times = Vec::new();
    for _ in 0..PULLS {
        times.push(timed(runtime.pull(&registry.large())).await?.1);
        timed(runtime.remove_image(&registry.large())).await?;
    }

    times.sort_unstable();
    let rate = registry.large_bytes as f64 / 1e6 / times[PULLS / 2].as_secs_f64();
    report.record(format!("{name}: pull and unpack"), "MB/s", rate);
    Ok(())
}

async fn timed<T>(work: impl Future<Output = Result<T, BenchError>>) -> Result<(T, Duration), BenchError> {
    let started = Instant::now();
    let output = with_timeout(OPERATION_TIMEOUT, "a runtime operation", work).await?;
    Ok((output, started.elapsed()))
}
