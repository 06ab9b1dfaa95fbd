//! The store beside etcd.
//!
//! How it is measured:
//! - Both are one member (or `--members`), each a process of its own, with their data on the same disk and every write synced
//!   before it is acknowledged. They run one after the other in one run, on an empty folder each, the order of loads the same.
//! - Ours is the store and its etcd door without an API server (`bench store-door`, this program itself), since etcd too has
//!   none. etcd is started with its defaults.
//! - Several members of ours are whole servers as a user starts them (`coracle server --etcd-listen`, the others with
//!   `--join` and a token), API server, controllers and all; they have work and memory that etcd's have not. Members speak
//!   mutual TLS to one another, here and there, all over loopback and on one disk.
//! - Both are asked by the same client in this program over the same protocol: gRPC over mutual TLS. Clients share up to
//!   eight connections, which are spread over the members; and once more all go to the leader, the two ways in which etcd's own
//!   figures are measured. The client takes processor time from what it measures, from both alike.
//! - A put writes 1 KiB under a new key: the same random bytes each time, as etcd's own benchmark does. A transaction creates a key
//!   if it is not there, as the API server does; a get reads one key, a list a hundred, both linearizable.
//! - Watchers: 1,000 watches of one key over eight streams; measured is from a put to the last of them that has heard.
//! - Memory is the process's PSS after all loads. Bytes written are what the kernel counts for the process (`write_bytes`)
//!   during the puts of 32 clients, by the number of puts: the log, the data and what compactions rewrite in that time. Of
//!   several members both are the sum.
//! - Processor time is that of all members, in the kernel too, without the client's. Where they share few cores with one another
//!   and the client, it is what bounds the puts a second.
//! - One load lasts ten seconds (`--store-seconds`), which evens out flushes but not the compactions of hours.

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
