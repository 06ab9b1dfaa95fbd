//! `bench containers`: Coracle's Linux runtime compared with containerd (runc and crun) and with bare crun.
//!
//! - **Setup.** One CRI client sends the same requests to each runtime in turn. Their files are on the same disk
//!   (`--work-dir`).
//! - **Workload.** A Pod is a sandbox with one container, a busybox shell that writes to a pipe in a volume and then
//!   sleeps. "Create to running" is the time from the first call until that write is read, so an early response cannot
//!   shorten it. Deletion removes the container and the sandbox with no grace period.
//! - **Network and seccomp.** Pods use the host network, because CNI plugins would cost containerd more than Coracle's
//!   networking costs Coracle. Each runtime uses its default seccomp profile; crun alone uses none.
//! - **Density.** Pods start 16 at a time, as on a busy kubelet. Memory per Pod is the increase in the PSS of all
//!   processes on the host, divided by the number of Pods. It includes the workload, the shim and the runtime's state,
//!   but not kernel memory.
//! - **Pull.** `bench` serves an image over loopback, with two gzip layers made from the host's files. The rate counts
//!   unpacked bytes. Coracle syncs the files before it responds; containerd leaves them in the page cache.
//! - **cgroups.** crun rejects hybrid cgroup hierarchies, so on such a host the benchmark runs without the v2 mount. A
//!   pure v2 host is used as it is. containerd runs with `restrict_oom_score_adj`, which it needs without
//!   `CAP_SYS_RESOURCE`.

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
    let mut starts = Vec::new();
    let mut execs = Vec::new();
    let mut deletes = Vec::new();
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
