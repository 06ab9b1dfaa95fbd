//! The store beside etcd.
//!
//! How it is measured stands beside the figures, in `docs/performance.md`.

mod certificates;
mod client;
mod door;
mod members;

use std::time::Duration;

pub use self::door::serve;
use self::{
    certificates::Certificates,
    client::{Done, Load, Servant},
    members::Members,
};
use crate::{
    Arguments,
    cluster::in_time,
    error::BenchError,
    processes::TICKS_PER_SECOND,
    report::{Report, say},
};

const WATCHERS: usize = 1000;

/// Measures ours, then etcd.
pub async fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let folder = tempfile::tempdir_in(&arguments.store_folder).map_err(BenchError::file(&arguments.store_folder))?;
    let certificates = Certificates::new()?;
    certificates.write(folder.path())?;
    for name in ["ours", "etcd"] {
        let starting = Members::start(name, arguments, folder.path(), &certificates);
        let members = in_time(&format!("the start of {name}"), starting).await?;
        let servant = in_time(&format!("an answer of {name}"), Servant::connect(&members)).await?;
        let name =
            if arguments.members == 1 { name.to_owned() } else { format!("{name}, {} members", arguments.members) };
        one(&name, &members, &servant, Duration::from_secs(arguments.store_seconds), report).await?;
    }
    Ok(())
}

async fn one(
    name: &str,
    members: &Members,
    servant: &Servant,
    duration: Duration,
    report: &mut Report,
) -> Result<(), BenchError> {
    report.one(format!("{name}: memory when idle and empty"), "MiB", mebibytes(members.usage().memory));
    for clients in [1, 32, 256] {
        say(&format!("{name}: puts of {clients} clients"));
        let before = members.usage();
        let done = servant.load(Load::Put, clients, duration).await?;
        let after = members.usage();
        tell(report, name, "put", clients, &done);
        let busy = (after.ticks - before.ticks) as f64 / TICKS_PER_SECOND / done.times.len() as f64;
        report.one(format!("{name}: processor time for a put, {clients} clients"), "µs", busy * 1e6);
        if clients == 32 {
            let written = (after.written - before.written) as f64 / done.times.len() as f64;
            report.one(format!("{name}: written for a put of 1 KiB"), "bytes", written);
        }
    }
    if members.ports.len() > 1 {
        say(&format!("{name}: puts of 256 clients at the leader"));
        let leader = Servant::connect_to_leader(members).await?;
        tell(report, name, "put at the leader", 256, &leader.load(Load::Put, 256, duration).await?);
    }
    for (load, what, clients) in
        [(Load::Get, "get", 32), (Load::List, "list of 100", 32), (Load::Create, "create transaction", 32)]
    {
        say(&format!("{name}: {what}"));
        tell(report, name, what, clients, &servant.load(load, clients, duration).await?);
    }
    say(&format!("{name}: watchers"));
    report.times(format!("{name}: put to the last of {WATCHERS} watchers"), &servant.watch(WATCHERS, 50).await?);
    report.one(format!("{name}: memory after all"), "MiB", mebibytes(members.usage().memory));
    Ok(())
}

fn tell(report: &mut Report, name: &str, what: &str, clients: usize, done: &Done) {
    let rate = done.times.len() as f64 / done.took.as_secs_f64();
    report.one(format!("{name}: {what}, {clients} clients"), "1/s", rate);
    report.times(format!("{name}: a {what}, {clients} clients"), &done.times);
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
