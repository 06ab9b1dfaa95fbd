//! Runs the planner against a model of a fleet.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fleet::{
    Site, Window,
    plan::{Amount, Plan, Request},
    rollout::Phase,
};
use jiff::Timestamp;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use serde_json::json;
use tokio::time::Instant;

use super::planner::{Planner, Published};

const CHANNEL: &str = "shop:stable";
const TICK: Duration = Duration::from_secs(20);
/// A version whose digest starts with `bad` is degraded after it has run this long.
const CRASH_AFTER: Duration = Duration::from_secs(60);

struct Device {
    site: Arc<Site>,
    /// Its version, and the time at which it got that.
    running: Option<(String, Duration)>,
    is_broken: bool,
}

struct Fleet {
    planner: Planner,
    devices: Vec<Device>,
    start: Instant,
    elapsed: Duration,
}

impl Fleet {
    /// All sites run `good-1`. The time is midnight.
    fn new(count: usize) -> Self {
        let device = |number| {
            let site = json!({"metadata": {"name": format!("site-{number}")}, "status": {"connected": true}});
            Device { site: Arc::new(serde_json::from_value(site).unwrap()), running: None, is_broken: false }
        };
        let mut fleet = Self {
            planner: Planner::new(CHANNEL.parse().unwrap(), Default::default()),
            devices: (0..count).map(device).collect(),
            start: Instant::now(),
            elapsed: Duration::ZERO,
        };
        fleet.publish("good-1", Plan { waves: Some(vec![Amount::ALL]), ..Plan::default() });
        fleet.run(60);
        fleet
    }

    fn publish(&mut self, digest: &str, plan: Plan) {
        self.request(digest, plan, false);
    }

    /// A digest has the content that precedes its apostrophe.
    fn request(&mut self, digest: &str, plan: Plan, resumes: bool) {
        let content = digest.trim_end_matches('\'').to_owned();
        let published = Published { digest: digest.to_owned(), content, publisher: Some("ana".to_owned()) };
        let id = format!("{digest} {resumes} {:?}", self.elapsed);
        let request = Request { id, digest: digest.to_owned(), resumes, plan };
        self.planner.observe(Some(published), Some(request), &self.sites(), self.now());
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / TICK.as_secs() {
            self.planner.advance(&self.sites(), self.now(), self.start + self.elapsed);
            self.elapsed += TICK;
            for device in self.devices.iter_mut().filter(|device| device.site.status.connected) {
                let Some(assigned) = self.planner.status.assigned(device.site.metadata.name.as_ref().unwrap()) else {
                    continue;
                };
                device.running.take_if(|(digest, _)| *digest != assigned.digest);
                let (digest, since) = device.running.get_or_insert((assigned.digest.clone(), self.elapsed));

                let has_crashed = digest.starts_with("bad") && self.elapsed - *since >= CRASH_AFTER;
                let problem = if has_crashed || device.is_broken { "crashed" } else { "" };
                let status = json!([{"channel": CHANNEL, "target": digest, "state": "Current", "problem": problem}]);
                Arc::make_mut(&mut device.site).status.report.channels = serde_json::from_value(status).unwrap();
            }
        }
    }

    /// The hub is down for `seconds`, and keeps only what it has stored.
    fn restart_hub(&mut self, seconds: u64) {
        self.elapsed += Duration::from_secs(seconds);
        self.planner = Planner::new(CHANNEL.parse().unwrap(), self.planner.status.clone());
    }

    fn set_connected(&mut self, index: usize, is_connected: bool) {
        Arc::make_mut(&mut self.devices[index].site).status.connected = is_connected;
    }

    fn on(&self, version: &str) -> BTreeSet<usize> {
        let runs = |index: &usize| self.devices[*index].running.as_ref().is_some_and(|(digest, _)| digest == version);
        (0..self.devices.len()).filter(runs).collect()
    }

    fn state(&self, version: &str) -> (Phase, usize) {
        (self.planner.status.phase, self.on(version).len())
    }

    fn sites(&self) -> Vec<Arc<Site>> {
        self.devices.iter().map(|device| device.site.clone()).collect()
    }

    fn now(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH + self.elapsed
    }
}

#[test]
fn large_fleet_gets_a_version_in_three_waves() {
    let mut fleet = Fleet::new(100);
    fleet.publish("good-2", Plan::default());

    for expected in [(Phase::Progressing, 5), (Phase::Progressing, 25), (Phase::Complete, 100)] {
        fleet.run(200);
        assert_eq!(fleet.state("good-2"), expected);
    }
}

#[test]
fn resume_starts_the_next_wave_if_every_site_of_this_one_has_failed() {
    let mut fleet = Fleet::new(100);
    fleet.publish("bad-2", Plan::default());
    fleet.run(600);
    fleet.request("bad-2", Plan::default(), true);
    fleet.run(600);
    assert_eq!(fleet.state("bad-2"), (Phase::Halted, 25));
}

#[test]
fn small_fleet_gets_a_version_at_once() {
    let mut fleet = Fleet::new(10);
    fleet.devices[0].is_broken = true;
    fleet.publish("good-2", Plan::default());
    fleet.run(40);
    assert_eq!(fleet.state("good-2"), (Phase::Failed, 10));
}

#[test]
fn downtime_of_the_hub_does_not_count_as_soak() {
    let mut fleet = Fleet::new(100);
    fleet.publish("bad-2", Plan::default());
    fleet.run(40);
    fleet.restart_hub(3600);
    fleet.run(600);
    assert_eq!(fleet.state("bad-2"), (Phase::Halted, 5));
}

#[test]
fn fix_reaches_the_sites_of_a_halted_version_first_and_a_rollback_reaches_all_at_once() {
    let mut fleet = Fleet::new(100);
    fleet.publish("bad-2", Plan { waves: Some(vec![Amount::Sites(8)]), ..Plan::default() });
    fleet.run(200);
    let broken = fleet.on("bad-2");

    fleet.publish("bad-3", Plan::default());
    fleet.run(600);
    assert_eq!(fleet.state("bad-3"), (Phase::Halted, 5));
    assert_eq!(&fleet.on("bad-2") | &fleet.on("bad-3"), broken);

    fleet.publish("good-1'", Plan::default());
    fleet.run(40);
    assert_eq!(fleet.state("good-1'"), (Phase::Complete, 100));
    let outcomes = Vec::from_iter(fleet.planner.status.history.iter().map(|entry| entry.outcome));
    assert_eq!(outcomes, [Phase::Complete, Phase::Halted, Phase::Halted, Phase::Complete]);
}

#[test]
fn only_a_resume_ends_a_halt_and_it_excuses_only_the_sites_that_have_failed() {
    let mut fleet = Fleet::new(100);
    fleet.publish("good-2", Plan::default());
    fleet.run(40);
    let reached = Vec::from_iter(fleet.on("good-2"));
    fleet.devices[reached[0]].is_broken = true;
    fleet.run(40);
    fleet.publish("good-2", Plan::default());
    fleet.run(600);
    assert_eq!(fleet.state("good-2"), (Phase::Halted, 5));

    fleet.request("good-2", Plan::default(), true);
    fleet.run(200);
    assert_eq!(fleet.state("good-2"), (Phase::Progressing, 25));
    fleet.devices[reached[1]].is_broken = true;
    fleet.run(600);
    assert_eq!(fleet.state("good-2"), (Phase::Halted, 25));
}

#[test]
fn site_that_was_broken_before_halts_nothing() {
    let mut fleet = Fleet::new(20);
    fleet.devices[3].is_broken = true;
    fleet.run(20);
    fleet.publish("good-2", Plan::default());
    fleet.run(600);
    assert_eq!(fleet.state("good-2"), (Phase::Complete, 20));
}

#[test]
fn version_that_takes_its_sites_offline_reaches_no_others() {
    let mut fleet = Fleet::new(100);
    fleet.publish("good-2", Plan::default());
    fleet.run(40);
    for index in fleet.on("good-2").into_iter().take(2) {
        fleet.set_connected(index, false);
    }
    fleet.run(3600);
    assert_eq!(fleet.state("good-2"), (Phase::Waiting, 5));
}

#[test]
fn no_site_gets_a_version_outside_the_window() {
    const HOUR: u64 = 3600;
    let mut fleet = Fleet::new(3);
    fleet.set_connected(0, false);
    let window = Window { schedule: "0 1 * * *".to_owned(), seconds: HOUR };
    fleet.publish("good-2", Plan { window: Some(window), ..Plan::default() });

    fleet.run(HOUR / 2);
    assert_eq!(fleet.state("good-2"), (Phase::Waiting, 0));
    fleet.run(2 * HOUR);
    fleet.set_connected(0, true);
    fleet.run(HOUR);
    assert_eq!(fleet.state("good-2"), (Phase::Complete, 2));
    fleet.run(23 * HOUR);
    assert_eq!(fleet.state("good-2"), (Phase::Complete, 3));
}

#[derive(Debug, Clone)]
enum Input {
    Run(u64),
    RestartHub(u64),
    SetConnected(usize, bool),
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn bad_version_stays_in_its_first_wave_and_a_good_one_reaches_all_after_any_faults(inputs in vec(prop_oneof![
        3 => (0..200_u64).prop_map(Input::Run),
        1 => (0..1000_u64).prop_map(Input::RestartHub),
        6 => (0..12_usize, any::<bool>()).prop_map(|(index, is_connected)| Input::SetConnected(index, is_connected)),
    ], 0..60)) {
        let mut fleet = Fleet::new(12);
        fleet.publish("bad-2", Plan::default());
        for input in inputs {
            match input {
                Input::Run(seconds) => fleet.run(seconds),
                Input::RestartHub(seconds) => fleet.restart_hub(seconds),
                Input::SetConnected(index, is_connected) => fleet.set_connected(index, is_connected),
            }
            prop_assert!(fleet.on("bad-2").len() <= 5);
        }

        (0..12).for_each(|index| fleet.set_connected(index, true));
        fleet.publish("good-3", Plan::default());
        fleet.run(600);
        prop_assert_eq!(fleet.state("good-3"), (Phase::Complete, 12));
    }
}
