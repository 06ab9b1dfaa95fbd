use api_client::ObjectKey;
use proptest::{collection::vec, prelude::*, sample::Index, test_runner::RngSeed};
use semver::Version;

use super::*;
use crate::{Report, rollout::tests::sample};

/// Within the sample's window.
const NIGHT: &str = "2027-01-01T02:30:00Z";

/// Servers `s0`, the leader, `s1` and so on, and agents `a0`, `a1` and so on. All run 1.0.0, and the batch size is 2.
struct Cluster {
    spec: Spec,
    hosts: Vec<Host>,
    turn: BTreeSet<HostId>,
    now: Timestamp,
}

impl Cluster {
    fn new(servers: u64, agents: u64) -> Self {
        let report = Report {
            version: Version::new(1, 0, 0),
            architecture: "arm64".to_owned(),
            keys: String::new(),
            node: None,
            progress: None,
        };
        let host = |id: HostId, name| Host {
            is_voter: matches!(id, HostId::Server(_)),
            is_leader: id == HostId::Server(0),
            id,
            name,
            report: Some(report.clone()),
            is_available: true,
            hold: None,
        };

        let servers = (0..servers).map(|id| host(HostId::Server(id), format!("s{id}")));
        let agents = (0..agents).map(|number| format!("a{number}")).map(|name| host(HostId::Agent(name.clone()), name));
        Self {
            spec: sample().spec.expect("the sample has a spec"),
            hosts: servers.chain(agents).collect(),
            turn: BTreeSet::new(),
            now: NIGHT.parse().expect("valid time"),
        }
    }

    fn host(&mut self, name: &str) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.name == name).expect("known host")
    }

    fn report(&mut self, name: &str) -> &mut Report {
        self.host(name).report.as_mut().expect("upgrades are enabled")
    }

    fn set(&mut self, name: &str, outcome: Outcome) {
        self.report(name).progress = Some(Progress { id: self.spec.id.clone(), outcome });
    }

    fn plan(&mut self) -> Status {
        let status = plan(&self.spec, &self.hosts, &self.turn, self.now);
        self.turn.clone_from(&status.turn);
        status
    }

    fn summary(&mut self) -> String {
        let Status { phase, message, .. } = self.plan();
        format!("{phase:?}: {message}")
    }

    /// Upgrades hosts until none has a turn, and returns the names in each turn.
    fn run(&mut self) -> Vec<String> {
        let mut turns = Vec::new();
        while self.plan().phase == Phase::Progressing {
            let hosts = self.hosts.iter().filter(|host| self.turn.contains(&host.id));
            let names = Vec::from_iter(hosts.map(|host| host.name.clone()));
            names.iter().for_each(|name| self.set(name, Outcome::Upgraded));
            turns.push(names.join(" "));
        }
        turns
    }
}

#[test]
fn followers_go_first_then_the_leader_then_agents_in_batches() {
    let mut cluster = Cluster::new(3, 3);

    assert_eq!(cluster.run(), ["s1", "s2", "s0", "a0 a1", "a2"]);
    assert_eq!(cluster.plan().phase, Phase::Complete);
}

#[test]
fn offline_and_held_agents_upgrade_later() {
    let mut cluster = Cluster::new(1, 3);
    cluster.host("a0").is_available = false;
    cluster.host("a1").hold = Some(Hold::Pod(ObjectKey::new("plant", "kiln")));

    assert_eq!(cluster.run(), ["s0", "a2"]);
    assert_eq!(cluster.summary(), "Pending: waiting for a0 (offline), a1 (held by Pod plant/kiln)");

    cluster.host("a0").is_available = true;
    cluster.host("a1").hold = None;
    assert_eq!(cluster.run(), ["a0 a1"]);
}

#[test]
fn no_server_restarts_while_a_voter_is_out_of_service() {
    let mut cluster = Cluster::new(3, 1);
    cluster.host("s2").is_available = false;
    cluster.host("s2").report = None;

    assert_eq!(cluster.summary(), "Waiting: waiting for s2 to be in service");
}

#[test]
fn agents_wait_for_a_held_server() {
    let mut cluster = Cluster::new(3, 1);
    cluster.host("s1").hold = Some(Hold::Node);

    assert_eq!(cluster.run(), ["s2", "s0"]);
    assert_eq!(cluster.summary(), "Waiting: waiting for s1 (held by its Node)");
}

#[test]
fn failure_ends_every_turn() {
    let mut cluster = Cluster::new(0, 3);
    cluster.plan();
    cluster.set("a1", Outcome::Failed("x".repeat(10_000)));

    let status = cluster.plan();
    assert_eq!((status.phase, status.turn.len()), (Phase::Failed, 0));
    assert_eq!(status.message, format!("a1 failed: {}", "x".repeat(REASON_CHARS_MAX)));

    cluster.spec.id = "again".to_owned();
    assert_eq!(cluster.run(), ["a0 a1", "a2"]);
}

#[test]
fn agent_that_is_lost_in_its_trial_keeps_its_turn_until_its_node_is_held() {
    let mut cluster = Cluster::new(0, 3);
    for name in ["a0", "a1"] {
        cluster.set(name, Outcome::Upgrading);
        cluster.host(name).is_available = false;
    }
    cluster.spec.id = "replaced".to_owned();
    assert_eq!(cluster.summary(), "Progressing: upgrading a0, a1");

    cluster.host("a0").hold = Some(Hold::Node);
    assert_eq!(cluster.summary(), "Progressing: upgrading a1, a2");
}

#[test]
fn closed_window_ends_downloads_but_not_trials() {
    let mut cluster = Cluster::new(0, 3);
    assert_eq!(cluster.summary(), "Progressing: upgrading a0, a1");
    cluster.set("a1", Outcome::Upgrading);

    cluster.now = "2027-01-01T03:00:00Z".parse().expect("valid time");
    assert_eq!(cluster.summary(), "Progressing: upgrading a1");
    cluster.set("a1", Outcome::Upgraded);
    assert_eq!(cluster.summary(), "Waiting: waiting for the maintenance window at 2027-01-02T02:00:00Z");
}

#[test]
fn hosts_without_a_key_a_package_or_an_older_version_are_skipped() {
    let mut cluster = Cluster::new(0, 4);
    cluster.host("a0").report = None;
    cluster.report("a1").architecture = "amd64".to_owned();
    cluster.report("a2").version = Version::new(1, 10, 0);

    assert_eq!(cluster.run(), ["a3"]);
    assert_eq!(cluster.plan().phase, Phase::Complete);

    cluster.spec.allow_downgrade = true;
    assert_eq!(cluster.run(), ["a2"]);
}

#[test]
fn releases_of_one_kubernetes_version_are_ordered_by_number() {
    let mut cluster = Cluster::new(0, 2);
    let release = &mut cluster.spec.release;
    release.checksums = release.checksums.replace("1.1.0", "1.36.0+coracle.10");
    release.packages[0] = release.packages[0].replace("1.1.0", "1.36.0+coracle.10");
    cluster.report("a0").version = "1.36.0+coracle.9".parse().expect("valid version");
    cluster.report("a1").version = "1.36.0+coracle.11".parse().expect("valid version");

    assert_eq!(cluster.run(), ["a0"]);
    assert!(crate::running_version().build.starts_with("coracle."));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, rng_seed: RngSeed::Fixed(41), ..ProptestConfig::default() })]

    #[test]
    fn limits_hold_through_outages_and_the_rollout_ends(
        servers in 1..6_u64,
        agents in 0..7_u64,
        events in vec((any::<Index>(), 0..6_u8), 0..200),
    ) {
        let mut cluster = Cluster::new(servers, agents);
        for (index, event) in events {
            let turn = cluster.plan().turn;
            let host = index.get(&cluster.hosts).clone();
            let count = |is_server, outcome: Outcome| {
                let state = HostState::Started(outcome);
                cluster.hosts.iter().filter(|host| host.is_server() == is_server && host_state(host, &cluster.spec) == state).count()
            };
            prop_assert!(count(true, Outcome::Upgrading) <= 1 && count(false, Outcome::Upgrading) <= 2);

            match (event, host_state(&host, &cluster.spec)) {
                (0, _) => cluster.host(&host.name).is_available ^= true,
                (1, _) => cluster.host(&host.name).hold = host.hold.is_none().then(|| Hold::Pod(ObjectKey::default())),
                (_, HostState::Started(_)) => cluster.set(&host.name, Outcome::Upgraded),
                (_, state) if turn.contains(&host.id) => {
                    prop_assert_eq!(state, HostState::Queued);
                    match host.is_server() {
                        true => prop_assert!(cluster.hosts.iter().all(|host| host.is_available || !host.is_voter)),
                        false => prop_assert_eq!(count(true, Outcome::Upgraded) as u64, servers),
                    }
                    cluster.set(&host.name, Outcome::Upgrading);
                }
                _ => {}
            }
        }

        for host in &mut cluster.hosts {
            host.is_available = true;
            host.hold = None;
        }
        cluster.run();
        prop_assert_eq!(cluster.plan().phase, Phase::Complete);
    }
}
