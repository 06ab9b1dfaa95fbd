//! Fault injection on a multi-host cluster: every fault on every server, then random faults, while clients write and
//! watch.
//!
//! The simulated hosts, workload and checks come from `nemesis` (`tests/nemesis`), which supports runs of any length.
//! These are the short runs. A test group in `.config/nextest.toml` runs them one at a time.

use std::{path::PathBuf, time::Duration};

use nemesis::{
    faults::{Fault, weighted},
    machines::namespaces,
    outage::Outage,
    run::{Options, Plan, print_line, run},
    summary::Summary,
};

use crate::cluster::root;

/// Duration of each fault. It exceeds both the election timeout and the read lease.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// Duration of the random fault run.
const RANDOM_RUN_DURATION: Duration = Duration::from_secs(45);

/// Returns the options for dedicated servers and `agents` nodes.
fn options(agents: usize, plan: Plan) -> Options {
    Options {
        binary: PathBuf::from(env!("CARGO_BIN_EXE_coracle")),
        next_binary: None,
        guests: root().join("wasm-examples/target/guests"),
        whole_nodes: false,
        agents,
        plan,
        outages: Vec::new(),
        has_bank: true,
        mosquitto: None,
        failovers: 0,
        seed: 1,
    }
}

/// Re-executes `test` in new namespaces and runs it there. Returns the summary in the child and `None` in the parent.
fn run_in_namespaces(test: &str, options: &Options) -> Option<Summary> {
    if !namespaces::inside() {
        let status = namespaces::run_inside(["--exact", test, "--nocapture"]).expect("run unshare");
        assert!(status.success(), "the re-executed test failed, see its output above: {status}");
        return None;
    }

    match run(options, std::future::pending()) {
        Ok(summary) => {
            let summary = summary.expect("the run is never interrupted");
            print_line(&summary.text());
            assert!(summary.stats.changes > 0 && summary.stats.events > 0, "{summary:?}");
            assert!(summary.http.pod_responses > 0 && summary.http.service_responses > 0, "{summary:?}");
            assert!(summary.stats.lists_compared > 0, "no list was compared with a watch: {summary:?}");
            // Servers send a bookmark when a watch times out, and these watches last only a few seconds.
            assert!(summary.stats.bookmarks > 0, "no watch received a bookmark: {summary:?}");
            assert!(summary.stats.leases > 0, "no lease was held: {summary:?}");
            assert!(summary.bank.commits > 0 && summary.bank.reads > 0, "the bank did not run: {summary:?}");
            Some(summary)
        }
        Err(failure) => panic!("{}", failure.text()),
    }
}

#[test]
fn no_data_is_lost_when_each_server_is_killed_paused_isolated_and_wiped() {
    let faults = vec![Fault::Kill, Fault::Pause, Fault::Isolate, Fault::Wipe];
    let test = "fault_injection::no_data_is_lost_when_each_server_is_killed_paused_isolated_and_wiped";
    if let Some(summary) = run_in_namespaces(test, &options(2, Plan::Each(faults, FAULT_DURATION))) {
        assert_eq!(summary.faults, 12, "each fault on each server");
    }
}

#[test]
fn no_data_is_lost_when_each_disk_is_slow_hung_and_damaged() {
    let faults = vec![Fault::SlowDisk, Fault::HungDisk, Fault::DamagedDisk];
    let test = "fault_injection::no_data_is_lost_when_each_disk_is_slow_hung_and_damaged";
    if let Some(summary) = run_in_namespaces(test, &options(2, Plan::Each(faults, FAULT_DURATION))) {
        assert_eq!(summary.faults, 9, "each fault on each server");
    }
}

#[test]
fn no_data_is_lost_under_random_faults() {
    let test = "fault_injection::no_data_is_lost_under_random_faults";
    // A restarted Pod can back off for minutes, which is too long for this run.
    let faults = weighted(&[]).into_iter().filter(|fault| !fault.affects_pods()).collect();
    if let Some(summary) = run_in_namespaces(test, &options(1, Plan::Random(faults, RANDOM_RUN_DURATION))) {
        assert!(summary.faults > 5, "{summary:?}");
    }
}

#[test]
fn rolling_restart_fails_no_request_of_a_retrying_client() {
    let test = "fault_injection::rolling_restart_fails_no_request_of_a_retrying_client";
    if let Some(summary) = run_in_namespaces(test, &options(1, Plan::Rolling)) {
        assert_eq!(summary.faults, 6, "each server twice");
        assert!(summary.retrying_requests > 100, "{summary:?}");
    }
}

#[test]
fn whole_nodes_keep_serving_after_a_full_server_dies_and_after_a_blackout() {
    let test = "fault_injection::whole_nodes_keep_serving_after_a_full_server_dies_and_after_a_blackout";
    let outages = vec![Outage::DeadFullServer, Outage::Blackout];
    let options = Options { whole_nodes: true, outages, ..options(0, Plan::Each(Vec::new(), Duration::ZERO)) };
    if let Some(summary) = run_in_namespaces(test, &options) {
        assert_eq!((summary.nodes, summary.full_servers, summary.blackouts), (3, 1, 1), "{summary:?}");
    }
}
