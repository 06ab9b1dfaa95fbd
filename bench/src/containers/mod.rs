//! Linux containers beside containerd's, with runc and with crun, and beside crun alone.
//!
//! How it is measured stands beside the figures, in `docs/performance.md`.

mod alone;
mod images;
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
    cluster::in_time,
    error::BenchError,
    processes,
    report::{Report, say},
};

/// So many pods are being made at a time.
const AT_ONCE: usize = 16;
const PULLS: usize = 3;

/// Measures all of them.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let runtime = Handle::current();
    let work = || {
        // What a thread starts sees what is mounted as the thread does.
        hide_second_cgroups().map_err(|errno| BenchError::file("/proc/self/ns/mnt")(errno.into()))?;
        runtime.block_on(all(arguments, report))
    };
    tokio::task::block_in_place(|| thread::scope(|scope| scope.spawn(work).join()))
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn hide_second_cgroups() -> rustix::io::Result<()> {
    // SAFETY: only what is mounted becomes this thread's own, not its files.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    // It may not be there.
    let _ = unmount("/sys/fs/cgroup/unified", UnmountFlags::DETACH);
    Ok(())
}

async fn all(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let folder = tempfile::tempdir_in(&arguments.store_folder).map_err(BenchError::file(&arguments.store_folder))?;
    say("containers: preparing images");
    let registry = Registry::start().await?;
    for name in ["coracle", "containerd with runc", "containerd with crun"] {
        let runtime = in_time(name, Runtime::start(name, arguments, folder.path(), &registry)).await?;
        let outcome = one(&runtime, arguments, &registry, report).await;
        // Also after a failure: what runs would go on.
        runtime.end().await?;
        outcome?;
    }
    alone::measure(arguments.rounds, folder.path(), &registry, report).await
}

async fn one(
    runtime: &Runtime,
    arguments: &Arguments,
    registry: &Registry,
    report: &mut Report,
) -> Result<(), BenchError> {
    let name = runtime.name;
    runtime.pull(&registry.busybox()).await?;
    // The first one finds nothing in memory.
    Pod::start(runtime, registry).await?.delete(runtime).await?;

    say(&format!("{name}: one pod after the other"));
    let (mut starts, mut commands, mut ends) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        let (pod, took) = timed(Pod::start(runtime, registry)).await?;
        starts.push(took);
        commands.push(timed(pod.exec(runtime)).await?.1);
        ends.push(timed(pod.delete(runtime)).await?.1);
    }
    report.times(format!("{name}: creation to running"), &starts);
    report.times(format!("{name}: exec"), &commands);
    report.times(format!("{name}: deletion"), &ends);

    let count = arguments.containers;
    say(&format!("{name}: {count} pods"));
    let before = processes::usage_of_all();
    let many = stream::iter(0..count).map(|_| Pod::start(runtime, registry)).buffer_unordered(AT_ONCE);
    let (pods, took) = timed(many.try_collect::<Vec<_>>()).await?;
    report.one(format!("{name}: {count} pods to running"), "s", took.as_secs_f64());
    let grown = processes::usage_of_all().memory.saturating_sub(before.memory) as f64;
    report.one(format!("{name}: memory a pod"), "kB", grown / 1e3 / count as f64);
    let watching = processes::usage(runtime.watcher);
    let each = watching.memory as f64 / 1e3 / watching.processes.max(1) as f64;
    report.one(format!("{name}: of that {}", runtime.watcher), "kB", each);
    let ends = stream::iter(pods).map(|pod| pod.delete(runtime)).buffer_unordered(AT_ONCE);
    let ((), took) = timed(ends.try_collect()).await?;
    report.one(format!("{name}: {count} pods to nothing"), "s", took.as_secs_f64());

    say(&format!("{name}: pulling"));
    let mut times = Vec::new();
    for _ in 0..PULLS {
        times.push(timed(runtime.pull(&registry.large())).await?.1);
        runtime.remove_image(&registry.large()).await?;
    }
    times.sort_unstable();
    let rate = registry.large_bytes as f64 / 1e6 / times[PULLS / 2].as_secs_f64();
    report.one(format!("{name}: pull and unpack"), "MB/s", rate);
    Ok(())
}

async fn timed<T>(work: impl Future<Output = Result<T, BenchError>>) -> Result<(T, Duration), BenchError> {
    let begun = Instant::now();
    let done = in_time("what a runtime was asked for", work).await?;
    Ok((done, begun.elapsed()))
}
