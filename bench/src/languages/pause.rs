//! The memory of a framework's app and of its peer as their load ends, and their first request after a long pause. The
//! second request shows the time of a warm one.
//!
//! Coracle's memory is that of the whole cluster, including its control plane.
//!
//! Anonymous memory is read after a second of load, and ten minutes later, when all instances but the last have expired.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use super::{Language, figure, project::GREETING};
use crate::{
    error::BenchError,
    load,
    processes::Processes,
    report::{Report, progress},
    wrk::{self, Target},
};

/// It exceeds the five minutes after which an instance that is cheap to load expires.
const PAUSE: Duration = Duration::from_mins(10);

/// Coracle or a peer.
pub struct Server<'a> {
    pub name: &'a str,
    pub address: SocketAddr,
    pub processes: &'a Processes,
}

pub async fn measure(language: Language, servers: &[Server<'_>], report: &mut Report) -> Result<(), BenchError> {
    let name = |server: &Server<'_>, what: &str| figure(language, &format!("{what}, {}", server.name));
    let memory = |server: &Server<'_>| server.processes.usage().anonymous_memory / 1e6;

    for server in servers {
        wrk::compare(&[Target::new(format!("http://{}/", server.address), server.processes)], 1, 1).await?;
        report.record(name(server, "anonymous memory under load"), "MB", memory(server));
    }

    progress(&format!("languages: pausing {language}"));
    sleep(PAUSE).await;
    for server in servers {
        report.record(name(server, "anonymous memory when idle"), "MB", memory(server));

        for what in ["first request after a pause", "second request after a pause"] {
            let started = Instant::now();
            load::expect_ok(server.address, "/", GREETING).await?;
            report.record(name(server, what), "ms", started.elapsed().as_secs_f64() * 1e3);
        }
    }
    Ok(())
}
