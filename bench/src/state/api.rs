//! The part `api`: API latency while guests write as fast as they can.
//!
//! Each round has a quiet phase, and then one for each load on each Pod. The baseline's phases are the control: they show what
//! the same load costs the API by competing for the CPUs and the disk alone. A phase starts once the servers are idle, so that
//! compaction after one does not slow down the next. Percentiles are over the samples of all rounds.

use super::{
    Setup,
    rates::{CLIENTS, LOCAL_FILE},
    target::{Load, Operation, Target},
};
use crate::{
    api_probe::{ApiProbe, Samples},
    error::BenchError,
    report::{Report, median},
};

/// One load on one Pod, and its results so far.
struct Series<'a> {
    name: String,
    target: &'a Target,
    load: Load,
    rates: Vec<f64>,
    samples: Samples,
}

pub async fn measure(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let probe = ApiProbe::create(setup.cluster).await?;
    // A p99 needs more samples than a rate.
    let duration = setup.arguments.phase() * 2;
    let mut quiet = Samples::default();
    let mut all_series = all_series(setup);

    for _ in 0..setup.arguments.load_rounds() {
        setup.cluster.processes.until_idle().await;
        probe.sample(duration, &mut quiet).await?;

        for Series { target, load, rates, samples, .. } in &mut all_series {
            setup.cluster.processes.until_idle().await;
            let (rate, ()) = tokio::try_join!(target.run(*load, duration), probe.sample(duration, samples))?;
            rates.push(rate);
        }
    }

    quiet.record_quiet(report, &setup.name);
    for Series { name, rates, samples, .. } in all_series {
        report.record(format!("{name}: guest writes"), "1/s", median(rates));
        samples.record_loaded(report, &name, &quiet);
    }
    Ok(())
}

fn all_series<'a>(setup: &'a Setup<'_>) -> Vec<Series<'a>> {
    let loads = [
        ("during single-row commits", Load::new(Operation::Update, CLIENTS), LOCAL_FILE),
        // The second client starts its transaction as soon as the first has committed.
        ("during 4 MiB commits", Load::new(Operation::Rewrite, 2), LOCAL_FILE),
        ("during key-value writes", Load::new(Operation::Set, CLIENTS), &setup.valkey.name),
    ];

    let mut series = Vec::new();
    for (what, load, baseline_name) in loads {
        for (side, target) in [("cluster", &setup.replicated), (baseline_name, &setup.baseline)] {
            let name = format!("{}: {what}, {side}", setup.name);
            series.push(Series { name, target, load, rates: Vec::new(), samples: Samples::default() });
        }
    }
    series
}
