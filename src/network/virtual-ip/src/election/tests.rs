//! Runs elections on a simulated segment, whose kernels respond to probes and expire addresses.

use proptest::{
    collection::vec,
    prelude::*,
    sample::select,
    test_runner::{Config, RngSeed},
};

use super::*;

const STEP: Duration = Duration::from_millis(10);
const HOSTS: usize = 4;
const CONFLICT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
enum Kind {
    Up,
    /// Its store is damaged, or its disk hangs.
    UpWithoutServer,
    Agent,
    AgentWithoutIngress,
    Witness,
    /// A server that holds the IP while it is the leader, and receives nothing.
    PreviousRelease,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Each bit is a host's side.
    Partition(u8),
    Pause(usize),
    Continue(usize),
    Restart(usize),
    Elect(Option<usize>),
}

struct Host {
    kind: Kind,
    election: Election,
    is_paused: bool,
    expires_at: Option<Instant>,
}

struct Segment {
    now: Instant,
    hosts: Vec<Host>,
    sides: u8,
    /// A host without a server stands for a leader on another segment.
    leader: Option<usize>,
    elected_at: Instant,
    /// The sender, the receiver and the message.
    in_flight: Vec<(usize, usize, Message)>,
    sent: usize,
    /// The start of each pair's conflict, or the latest fault during it.
    conflicts: [[Option<Instant>; HOSTS]; HOSTS],
}

fn mac(host: usize) -> Mac {
    [2, 0, 0, 0, 0, host as u8]
}

fn start(kind: Kind, host: usize, now: Instant) -> Election {
    let mut election = Election::new(mac(host), now);
    election.set_node(match kind {
        Kind::Up | Kind::UpWithoutServer => Some(Rank::Server),
        Kind::Agent => Some(Rank::Agent),
        Kind::AgentWithoutIngress => Some(Rank::Reserve),
        Kind::Witness | Kind::PreviousRelease => None,
    });
    election
}

impl Segment {
    fn new(kinds: [Kind; HOSTS]) -> Self {
        let now = Instant::now();
        let host = |(index, kind)| Host { kind, election: start(kind, index, now), is_paused: false, expires_at: None };
        Self {
            now,
            hosts: kinds.into_iter().enumerate().map(host).collect(),
            sides: 0,
            leader: None,
            elected_at: now,
            in_flight: Vec::new(),
            sent: 0,
            conflicts: Default::default(),
        }
    }

    fn apply(&mut self, fault: Fault) {
        self.conflicts = Default::default();
        match fault {
            Fault::Partition(sides) => self.sides = sides,
            Fault::Pause(host) => self.hosts[host].is_paused = true,
            Fault::Continue(host) => self.hosts[host].is_paused = false,
            Fault::Restart(host) => {
                self.hosts[host].election = start(self.hosts[host].kind, host, self.now);
                if self.has_address(host) {
                    self.hosts[host].election.resume(self.now);
                }
            }
            Fault::Elect(leader) => {
                self.leader = leader;
                self.elected_at = self.now;
            }
        }
    }

    fn has_address(&self, host: usize) -> bool {
        self.hosts[host].expires_at.is_some_and(|at| self.now < at)
    }

    fn holders(&self) -> Vec<usize> {
        (0..HOSTS).filter(|host| self.has_address(*host)).collect()
    }

    fn are_connected(&self, a: usize, b: usize) -> bool {
        a != b && (self.sides >> a) & 1 == (self.sides >> b) & 1
    }

    /// Returns the holders after each step.
    fn run(&mut self, millis: u64) -> Vec<Vec<usize>> {
        let mut holders = Vec::new();
        for _ in 0..millis / 10 {
            self.deliver();
            (0..HOSTS).for_each(|host| self.poll(host));
            self.check_conflicts();
            holders.push(self.holders());
            self.now += STEP;
        }
        holders
    }

    fn deliver(&mut self) {
        for (sender, receiver, message) in std::mem::take(&mut self.in_flight) {
            if matches!(message, Message::Probe(_) | Message::Heartbeat(_)) && self.has_address(receiver) {
                self.in_flight.push((receiver, sender, Message::Response));
            }

            let host = &mut self.hosts[receiver];
            if !host.is_paused
                && !matches!(host.kind, Kind::PreviousRelease)
                && let Some(reply) = host.election.receive(message, mac(sender), self.now)
            {
                self.perform(receiver, reply);
            }
        }
    }

    fn poll(&mut self, index: usize) {
        let tenure = (self.now - self.elected_at).as_millis();
        let has_contact = self.leader.is_some() && tenure.is_multiple_of(200);
        let is_confirmed = has_contact && self.leader == Some(index);
        let host = &mut self.hosts[index];

        let actions = match host.kind {
            _ if host.is_paused => return,
            Kind::PreviousRelease if !is_confirmed => return,
            Kind::PreviousRelease if tenure < 3000 || tenure.is_multiple_of(5000) => {
                vec![Action::Renew, Action::Send(Message::Announcement(Rank::Leader))]
            }
            Kind::PreviousRelease => vec![Action::Renew],
            kind => {
                match kind {
                    Kind::Up if is_confirmed => host.election.confirm_lease(Rank::Leader, self.now),
                    Kind::Up if has_contact => host.election.confirm_lease(Rank::Follower, self.now),
                    Kind::Witness if is_confirmed => host.election.confirm_lease(Rank::Witness, self.now),
                    _ => {}
                }
                let actions = host.election.poll(self.now);
                assert!(host.election.deadline().is_none_or(|at| at > self.now), "{:?} spins", host.election);
                actions
            }
        };
        actions.into_iter().for_each(|action| self.perform(index, action));
    }

    fn perform(&mut self, host: usize, action: Action) {
        match action {
            // The kernel's timer adds up to a second.
            Action::Renew => {
                self.hosts[host].expires_at = Some(self.now + Duration::from_millis(1000 + 330 * host as u64));
            }
            Action::Release => self.hosts[host].expires_at = None,
            Action::Send(message) => {
                self.sent += 1;
                let receivers: Vec<_> = (0..HOSTS).filter(|other| self.are_connected(host, *other)).collect();
                self.in_flight.extend(receivers.into_iter().map(|receiver| (host, receiver, message)));
            }
        }
    }

    fn check_conflicts(&mut self) {
        for (a, b) in (0..HOSTS).flat_map(|a| (0..a).map(move |b| (a, b))) {
            if self.are_connected(a, b) && self.has_address(a) && self.has_address(b) {
                let since = *self.conflicts[a][b].get_or_insert(self.now);
                assert!(self.now - since <= CONFLICT_MAX, "hosts {a} and {b} both hold the IP");
            } else {
                self.conflicts[a][b] = None;
            }
        }
    }
}

fn kind() -> impl Strategy<Value = Kind> {
    select(vec![
        Kind::Up,
        Kind::UpWithoutServer,
        Kind::Agent,
        Kind::AgentWithoutIngress,
        Kind::Witness,
        Kind::PreviousRelease,
    ])
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        (0..16_u8).prop_map(Fault::Partition),
        Just(Fault::Partition(0)),
        (0..HOSTS).prop_map(Fault::Pause),
        (0..HOSTS).prop_map(Fault::Continue),
        (0..HOSTS).prop_map(Fault::Restart),
        proptest::option::of(0..HOSTS).prop_map(Fault::Elect),
    ]
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn conflicts_are_brief_and_one_running_host_remains(
        node in select(vec![Kind::Up, Kind::Agent, Kind::AgentWithoutIngress]),
        others in [kind(), kind(), kind()],
        faults in vec((fault(), prop_oneof![0..500_u64, 0..6000_u64]), 0..12),
    ) {
        let mut segment = Segment::new([others[0], node, others[1], others[2]]);
        for (fault, millis) in faults {
            segment.apply(fault);
            segment.run(millis);
        }

        segment.apply(Fault::Partition(0));
        segment.apply(Fault::Continue(1));
        segment.run(15_000);

        let holders = segment.holders();
        prop_assert_eq!(holders.len(), 1);
        prop_assert!(!segment.hosts[holders[0]].is_paused);
        prop_assert!(segment.run(5000).iter().all(|later| *later == holders));

        let can_hold = |host: &Host| !host.is_paused && matches!(host.kind, Kind::Up | Kind::PreviousRelease);
        if let Some(leader) = segment.leader.filter(|leader| can_hold(&segment.hosts[*leader])) {
            prop_assert_eq!(holders[0], leader);
        } else if segment.leader.is_some() {
            let serves_api = |host: &Host| !host.is_paused && matches!(host.kind, Kind::Up);
            prop_assert_eq!(serves_api(&segment.hosts[holders[0]]), segment.hosts.iter().any(serves_api));
        }
    }
}

/// Returns a site in which host 0 has been the leader for a while.
fn healthy_site() -> Segment {
    let mut segment = Segment::new([Kind::Up, Kind::Up, Kind::Witness, Kind::Agent]);
    segment.apply(Fault::Elect(Some(0)));
    segment.run(5000);
    segment
}

#[test]
fn healthy_site_sends_one_packet_a_second() {
    let mut segment = healthy_site();
    segment.sent = 0;
    segment.run(10_000);
    assert_eq!(segment.sent, 10);
}

#[test]
fn leader_that_loses_its_quorum_keeps_the_ip() {
    let mut segment = healthy_site();
    segment.apply(Fault::Elect(None));
    assert!(segment.run(5000).iter().all(|holders| *holders == [0]));
}

#[test]
fn new_leader_takes_the_ip_without_a_gap() {
    let mut segment = healthy_site();
    segment.apply(Fault::Elect(Some(1)));
    assert!(segment.run(1000).iter().all(|holders| holders.contains(&1)));
    assert_eq!(segment.holders(), [1]);
}

#[test]
fn witness_leaves_the_ip_to_a_server_with_a_node() {
    let mut segment = healthy_site();
    segment.apply(Fault::Partition(1));
    segment.apply(Fault::Elect(Some(2)));
    assert!(segment.run(500).iter().all(|holders| !holders.contains(&2)));
    assert_eq!(segment.holders(), [0, 1]);
}

#[test]
fn follower_takes_the_ip_from_a_host_without_the_api() {
    for kind in [Kind::Agent, Kind::UpWithoutServer] {
        let mut segment = Segment::new([Kind::Up, kind, Kind::Witness, Kind::AgentWithoutIngress]);
        segment.apply(Fault::Pause(0));
        segment.run(3000);
        segment.apply(Fault::Continue(0));
        segment.run(3000);
        assert_eq!(segment.holders(), [1]);

        segment.apply(Fault::Elect(Some(3)));
        segment.run(1000);
        assert_eq!(segment.holders(), [0]);
    }
}

#[test]
fn holder_keeps_the_ip_while_its_node_restarts() {
    let mut segment = healthy_site();
    segment.apply(Fault::Elect(None));
    segment.apply(Fault::Restart(0));
    segment.hosts[0].election.set_node(None);
    assert!(segment.run(9000).iter().all(|holders| *holders == [0]));

    segment.run(2000);
    assert_eq!(segment.holders(), [1], "the node has not returned");
}
