//! `bench healing`: failed requests and recovery times when one of three nodes fails, stops or is upgraded.
//!
//! Each scenario starts a [`site`] of its own with two [`apps`]. A [`round`] injects one fault under [`traffic`], and
//! the victim rotates through the nodes. The faults of [`hardware`] get a new site for every round.

mod apps;
pub mod false_alarms;
mod hardware;
mod round;
pub mod sandbox;
mod site;
mod timeline;
mod traffic;

use std::{collections::BTreeMap, fmt, time::Duration};

use clap::ValueEnum;
use tokio::time::Instant;

use self::{
    round::{Fault, Figure},
    site::{NAMES, NODES, with_site},
};
use crate::{
    Arguments, density,
    error::BenchError,
    report::{Report, progress},
    testbed::with_new_cluster,
};

/// A node that fails again before it has been Ready for 20 s counts as flapping, which delays its failover.
const FLAP_RESET: Duration = Duration::from_secs(21);

/// A part of `bench healing`. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// A node loses its link and all its processes
    PowerCut,
    /// A node loses its link and keeps running
    Partition,
    /// A node gets SIGTERM
    Stop,
    /// A node gets a different binary and SIGHUP
    Upgrade,
    /// A runtime gets SIGSTOP
    RuntimeHang,
    /// Syncs take 250 ms, and the leader loses power
    SlowDisks,
    /// Syncs take 1 s, and the leader loses power
    VerySlowDisks,
    /// The leader's syncs block
    HungDisk,
    /// A server boots with an empty file in its store
    DamagedStore,
    /// A node boots with an empty image index and client certificate
    DamagedFiles,
    /// A node's file system turns read-only
    ReadOnlyDisk,
    /// A host boots, but Coracle does not
    FailedBoot,
    /// A host boots without an IP, and later gets a new one
    LateDhcp,
    /// A node returns after its Pods were replaced
    Reboot,
    /// A release passes its trial, and fails at a cold boot
    BadRelease,
    /// The leader's clock steps forward by an hour
    ClockStep,
    /// All hosts boot, one of them three years and one three days behind
    ClockSkew,
    /// The leader and another server lose power
    QuorumLoss,
    /// The runtime of a single node with --density-pods Pods gets SIGKILL
    RuntimeCrash,
    /// Plots failed requests after a power cut, with fast failover and with Kubernetes' timings
    Plot,
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// Runs the selected scenarios. One that fails does not stop the others.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let scenarios = if arguments.scenarios.is_empty() { Scenario::value_variants() } else { &arguments.scenarios[..] };
    let mut failed = Vec::new();
    for &scenario in scenarios {
        if let Err(error) = run(arguments, scenario, report) {
            progress(&format!("{scenario}: {error}"));
            failed.push(scenario.to_string());
        }
        report.save()?;
    }

    if failed.is_empty() { Ok(()) } else { Err(BenchError::Other(format!("failed to measure {}", failed.join(", ")))) }
}

fn run(arguments: &Arguments, scenario: Scenario, report: &mut Report) -> Result<(), BenchError> {
    match scenario {
        Scenario::PowerCut => run_rounds(arguments, scenario, Fault::PowerCut, report),
        Scenario::Partition => run_rounds(arguments, scenario, Fault::Partition, report),
        Scenario::Stop => run_rounds(arguments, scenario, Fault::Stop, report),
        Scenario::Upgrade => run_rounds(arguments, scenario, Fault::Upgrade, report),
        Scenario::RuntimeHang => run_rounds(arguments, scenario, Fault::RuntimeHang, report),
        Scenario::RuntimeCrash => {
            with_new_cluster(arguments, async |cluster| density::measure_crashes(arguments, cluster, report).await)
        }
        Scenario::Plot => timeline::measure(arguments, report),
        Scenario::SlowDisks => {
            hardware::measure(arguments, scenario, report, async |trial| trial.slow_disks(250).await)
        }
        Scenario::VerySlowDisks => {
            hardware::measure(arguments, scenario, report, async |trial| trial.slow_disks(1000).await)
        }
        Scenario::HungDisk => hardware::measure(arguments, scenario, report, async |trial| trial.hung_disk().await),
        Scenario::DamagedStore => {
            hardware::measure(arguments, scenario, report, async |trial| trial.damaged_store().await)
        }
        Scenario::DamagedFiles => {
            hardware::measure(arguments, scenario, report, async |trial| trial.damaged_files().await)
        }
        Scenario::ReadOnlyDisk => {
            hardware::measure(arguments, scenario, report, async |trial| trial.read_only_disk().await)
        }
        Scenario::FailedBoot => hardware::measure(arguments, scenario, report, async |trial| trial.failed_boot().await),
        Scenario::LateDhcp => hardware::measure(arguments, scenario, report, async |trial| trial.late_dhcp().await),
        Scenario::Reboot => hardware::measure(arguments, scenario, report, async |trial| trial.reboot().await),
        Scenario::BadRelease => hardware::measure(arguments, scenario, report, async |trial| trial.bad_release().await),
        Scenario::ClockStep => hardware::measure(arguments, scenario, report, async |trial| trial.clock_step().await),
        Scenario::ClockSkew => hardware::measure(arguments, scenario, report, async |trial| trial.clock_skew().await),
        Scenario::QuorumLoss => hardware::measure(arguments, scenario, report, async |trial| trial.quorum_loss().await),
    }
}

/// Reports the finished rounds even if a later one fails.
fn run_rounds(arguments: &Arguments, scenario: Scenario, fault: Fault, report: &mut Report) -> Result<(), BenchError> {
    let mut figures = Figures::default();
    let result = with_site(arguments, &[], async |site| {
        let apps = apps::deploy(arguments, site).await?;
        let mut stable_at = [Instant::now(); NODES];
        for number in 0..arguments.rounds() {
            let victim = number % NODES;
            if matches!(fault, Fault::PowerCut | Fault::Partition) {
                tokio::time::sleep_until(stable_at[victim]).await;
            }

            progress(&format!("{scenario}: round {} on {}", number + 1, NAMES[victim]));
            figures.add(round::run(site, &apps, fault, victim).await?);

            apps::spread(site, &apps).await?;
            stable_at[victim] = Instant::now() + FLAP_RESET;
        }
        Ok(())
    });

    figures.record(scenario, report);
    result
}

/// The values of each figure of a scenario, by name and unit.
#[derive(Default)]
struct Figures(BTreeMap<(String, &'static str), Vec<f64>>);

impl Figures {
    fn add(&mut self, round: Vec<Figure>) {
        for (name, unit, value) in round {
            progress(&format!("  {name}: {value:.2} {unit}"));
            self.0.entry((name, unit)).or_default().push(value);
        }
    }

    fn record(self, scenario: Scenario, report: &mut Report) {
        for ((name, unit), values) in self.0 {
            report.record_rounds(format!("{scenario}: {name}"), unit, &values);
        }
    }
}
