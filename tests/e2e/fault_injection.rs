//! Fault injection on a multi-host cluster: every fault on every server, then random faults, while clients write and
//! watch.
//!
//! The simulated hosts, workload and checks come from `nemesis` (`tests/nemesis`), which supports runs of any length.
//! These are the short runs for every test pass.

use std::{
    path::PathBuf,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use nemesis::{
    faults::{Fault, weighted},
    machines::namespaces,
    run::{Options, Plan, Summary, print_line, run},
};

use crate::cluster::guest;

/// Duration of each fault. It exceeds both the election timeout and the read lease.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// Duration of the random fault run.
const RANDOM_RUN_DURATION: Duration = Duration::from_secs(45);

/// Re-executes `test` in new namespaces and runs `plan` there. Returns the summary in the child and `None` in the
/// parent.
fn run_in_namespaces(test: &str, nodes: usize, plan: Plan) -> Option<Summary> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    if !namespaces::inside() {
        let _guard = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let status = namespaces::run_inside(["--exact", test, "--nocapture"]).expect("run unshare");
        assert!(status.success(), "the re-executed test failed, see its output above: {status}");
        return None;
    }

    let binary = PathBuf::from(env!("CARGO_BIN_EXE_coracle"));
    let options = Options { binary, next_binary: None, guest: Some(guest("hello-http.wasm")), nodes, plan, seed: 1 };
    match run(&options, std::future::pending()) {
        Ok(summary) => {
            let summary = summary.expect("the run is never interrupted");
            print_line(&summary.text());
            assert!(summary.stats.changes > 0 && summary.stats.events > 0 && summary.pod_probes > 0, "{summary:?}");
            assert!(summary.stats.lists_compared > 0, "no list was compared with a watch: {summary:?}");
            // Servers send a bookmark when a watch times out, and these watches last only a few seconds.
            assert!(summary.stats.bookmarks > 0, "no watch received a bookmark: {summary:?}");
            assert!(summary.stats.leases > 0, "no lease was held: {summary:?}");
            Some(summary)
        }
        Err(failure) => panic!("{}", failure.text()),
    }
}

#[test]
fn no_data_is_lost_when_each_server_is_killed_paused_isolated_and_wiped() {
    let faults = vec![Fault::Kill, Fault::Pause, Fault::Isolate, Fault::Wipe];
    let test = "fault_injection::no_data_is_lost_when_each_server_is_killed_paused_isolated_and_wiped";
    if let Some(summary) = run_in_namespaces(test, 2, Plan::Each(faults, FAULT_DURATION)) {
        assert_eq!(summary.faults, 12, "each fault on each server");
    }
}

#[test]
fn no_data_is_lost_under_random_faults() {
    let test = "fault_injection::no_data_is_lost_under_random_faults";
    if let Some(summary) = run_in_namespaces(test, 1, Plan::Random(weighted(&[]), RANDOM_RUN_DURATION)) {
        assert!(summary.faults > 5, "{summary:?}");
    }
}

#[test]
fn rolling_restart_fails_no_request_of_a_retrying_client() {
    let test = "fault_injection::rolling_restart_fails_no_request_of_a_retrying_client";
    if let Some(summary) = run_in_namespaces(test, 1, Plan::Rolling) {
        assert_eq!(summary.faults, 6, "each server twice");
        assert!(summary.retrying_requests > 100, "{summary:?}");
    }
}
