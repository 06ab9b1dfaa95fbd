//! The part `postgres`: replicated commits, compared with the same guest on PostgreSQL with a synchronous standby.
//!
//! A commit is then synced on two servers before it returns, as with three Coracle servers. A third Pod runs the same updates through
//! `spin:postgres`, whose connections the worker pools. PostgreSQL has its default settings.

use serde_json::json;

use super::{
    IMAGE, SMALL_MIB, Setup,
    rates::{Side, compare},
    target::{Operation, Target},
};
use crate::{cluster::Workload, error::BenchError, peers::Postgres, report::Report, testbed::address_for_pods};

pub async fn measure(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let Setup { arguments, cluster, .. } = *setup;
    let postgres = Postgres::start(arguments, address_for_pods(cluster).await?).await?;
    let workload = Workload::new("postgres", IMAGE, arguments.port)
        .container("env", json!([{"name": "POSTGRES_URL", "value": postgres.url}]));
    let peer = Target::create(cluster.serve(&workload).await?, "postgres", SMALL_MIB).await?;

    let sides = [&setup.replicated, &peer].map(Side::Guest);
    let names = ["cluster", "PostgreSQL with a synchronous standby"];
    compare(setup, report, "SQL commits", Operation::Update, sides, names).await?;

    peer.verify_writes().await?;
    postgres.stop().await
}
