//! The election of the holder, as a state machine without I/O.
//!
//! The Raft leader takes the IP without a probe. Without one, the hosts use address conflict detection (RFC 5227), with
//! priorities as in VRRP.
//!
//! ```text
//!   Standby ── silence ──► Probing ── no response ──► Holding ── a better holder ──► Leaving
//!     ▲ ▲                     │                          │                              │
//!     │ └─ a response, or a ──┘                          │                              │
//!     │    better candidate                              │                              │
//!     └───────────────── lasting responses, or no rank ──┴────────────── the overlap ends
//! ```
//!
//! The kernel of any host that has the address responds to probes, so the election also respects a holder that takes no
//! part in it. Two hosts that reach each other resolve a conflict within two seconds.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use crate::Mac;

/// The interval at which the holder renews the address, and the leader confirms its lease.
pub const RENEW_INTERVAL: Duration = Duration::from_millis(200);
/// How long a former holder keeps serving the IP while its clients move. This is within the lifetime of the last
/// renewal.
pub const OVERLAP: Duration = Duration::from_millis(500);

/// How long a confirmation of a server's rank counts.
const LEASE_DURATION: Duration = Duration::from_secs(1);
/// How long a holder keeps the IP for a process that reloads.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// A renewal that is this late may follow the expiry of the address.
const RENEWAL_DELAY_MAX: Duration = Duration::from_millis(800);

/// A holder announces with every renewal for this long after a takeover or a conflict, because the other host may still
/// respond to ARP and NDP.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(3);
/// The leader's announcements are the only traffic of a healthy site.
const LEADER_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Other holders announce rarely, so that a client that also reaches the leader stays with the leader.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);

/// Leaves Raft the time to replace a leader that fails just before an announcement, so that the IP moves only once.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_COUNT: u8 = 3;

/// Responses that outlast [`OVERLAP`] come from a host that will not yield.
const CONFLICT_TIMEOUT: Duration = Duration::from_millis(800);
/// A conflict has ended after this long without a response, which allows for one lost packet.
const CONFLICT_GAP: Duration = Duration::from_millis(500);

/// A host's priority. The higher MAC breaks a tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Serves only a part: a node without Ingresses, or a leader whose node is not ready.
    Reserve,
    /// A node.
    Agent,
    /// A leader without a node, in a cluster whose other servers have one.
    Witness,
    /// A node beside a server that cannot serve the API at present.
    Server,
    /// A node beside a follower that serves the API.
    Follower,
    /// The Raft leader.
    Leader,
}

impl Rank {
    /// Whether a host takes the IP from a working holder, which breaks its connections. A server's node leaves it with
    /// an agent, because there is no API to gain until that server has a leader.
    fn preempts(self, holder: Self) -> bool {
        self > holder && (self, holder) != (Self::Server, Self::Agent)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// From a holder. It updates the neighbour caches of the segment.
    Announcement(Rank),
    /// A probe from a holder other than the leader.
    Heartbeat(Rank),
    /// A probe from a host that does not hold the IP.
    Probe(Rank),
    /// From the kernel of a host that has the address.
    Response,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Adds the address, or restarts its lifetime.
    Renew,
    Release,
    Send(Message),
}

/// One host's state. Call [`Self::poll`] after every input, and at the [`Self::deadline`].
#[derive(Debug)]
pub struct Election {
    mac: Mac,
    state: State,
    node: Option<Rank>,
    /// The server's rank, and its expiry.
    lease: Option<(Rank, Instant)>,
}

#[derive(Debug)]
enum State {
    Standby { probe_at: Instant },
    Probing { sent: u8, next_at: Instant },
    Holding(Tenure),
    Leaving { release_at: Instant },
}

#[derive(Debug)]
struct Tenure {
    renew_at: Instant,
    announced_at: Option<Instant>,
    takeover_ends_at: Instant,
    grace_ends_at: Instant,
    /// The times of the first and the latest response from another host.
    conflict: Option<(Instant, Instant)>,
}

impl Election {
    pub fn new(mac: Mac, now: Instant) -> Self {
        Self { mac, state: State::Standby { probe_at: now }, node: None, lease: None }
    }

    /// Continues the tenure of the process that this one replaces. The neighbours need no announcement.
    pub fn resume(&mut self, now: Instant) {
        self.state = State::Holding(Tenure { announced_at: Some(now), takeover_ends_at: now, ..Tenure::new(now) });
        self.begin_grace_period(now);
    }

    /// Lets a holder keep the IP while its node and server restart.
    pub fn begin_grace_period(&mut self, now: Instant) {
        if let State::Holding(tenure) = &mut self.state {
            tenure.grace_ends_at = now + GRACE_PERIOD;
        }
    }

    pub fn set_node(&mut self, rank: Option<Rank>) {
        self.node = rank;
    }

    /// Records that this host's server was in contact with a quorum at the time `at`.
    pub fn confirm_lease(&mut self, rank: Rank, at: Instant) {
        // A new leader or quorum suggests that the holder has failed.
        if let (None, State::Standby { probe_at }) = (self.lease, &mut self.state) {
            *probe_at = at;
        }
        self.lease = Some((rank, at + LEASE_DURATION));
    }

    /// Handles a message from another host, and returns the reply.
    pub fn receive(&mut self, message: Message, sender: Mac, now: Instant) -> Option<Action> {
        // One of two leaders is deposed. The other gets a confirmation within the overlap.
        if message == Message::Announcement(Rank::Leader) {
            self.lease = self.lease.filter(|(rank, _)| *rank != Rank::Leader);
        }

        let rank = self.rank(now);
        let mac = self.mac;
        let is_better = |other: Rank| (Some(other), sender) > (rank, mac);

        match (&mut self.state, message) {
            (State::Leaving { .. }, _) => {}

            (State::Holding(_), Message::Announcement(other) | Message::Heartbeat(other)) if is_better(other) => {
                self.state = State::Leaving { release_at: now + OVERLAP };
                // The winner may not know of the conflict. A probe makes it announce to this host's clients.
                return Some(Action::Send(Message::Probe(Rank::Reserve)));
            }
            (State::Holding(tenure), Message::Response) => {
                let duration = tenure.record_response(now);
                if duration >= CONFLICT_TIMEOUT && rank != Some(Rank::Leader) {
                    self.state = State::standby(now);
                    return Some(Action::Release);
                }
            }
            (State::Holding(tenure), _) => {
                tenure.announced_at = None;
                tenure.takeover_ends_at = now + TAKEOVER_PERIOD;
            }

            (_, Message::Announcement(other) | Message::Heartbeat(other)) => {
                let preempts = rank.is_some_and(|rank| rank.preempts(other));
                self.state = if preempts { State::Holding(Tenure::new(now)) } else { State::standby(now) };
            }
            (_, Message::Response) => self.state = State::standby(now),
            (_, Message::Probe(other)) if is_better(other) => self.state = State::standby(now),
            // Otherwise the worse candidate would win by its head start.
            (State::Standby { probe_at }, Message::Probe(_)) => *probe_at = now,
            (State::Probing { .. }, Message::Probe(_)) => {}
        }
        None
    }

    /// Returns the actions that are due.
    pub fn poll(&mut self, now: Instant) -> Vec<Action> {
        self.lease = self.lease.filter(|(_, expires_at)| now < *expires_at);
        let rank = self.rank(now);

        match (&mut self.state, rank) {
            (State::Holding(_), None) => return self.resign(now),
            // This process was paused, and another host may have taken over.
            (State::Holding(tenure), _) if now >= tenure.renew_at + RENEWAL_DELAY_MAX && rank != Some(Rank::Leader) => {
                self.state = State::Probing { sent: 0, next_at: now };
            }
            (State::Holding(tenure), Some(rank)) => return tenure.poll(rank, now),
            // Raft has already excluded a second leader.
            (_, Some(Rank::Leader)) => self.state = State::Holding(Tenure::new(now)),

            (State::Leaving { release_at }, _) if now >= *release_at => {
                self.state = State::standby(now);
                return vec![Action::Release];
            }
            (State::Standby { probe_at }, Some(_)) if now >= *probe_at => {
                self.state = State::Probing { sent: 0, next_at: now };
            }
            (State::Probing { .. }, None) => self.state = State::standby(now),
            (State::Probing { sent, next_at }, Some(rank)) if now >= *next_at => {
                if *sent < PROBE_COUNT {
                    *sent += 1;
                    *next_at = now + PROBE_INTERVAL;
                    return vec![Action::Send(Message::Probe(rank))];
                }
                self.state = State::Holding(Tenure::new(now));
            }
            _ => return Vec::new(),
        }
        self.poll(now)
    }

    /// Gives up the IP at once. The probe spares the other hosts their timeout.
    pub fn resign(&mut self, now: Instant) -> Vec<Action> {
        match std::mem::replace(&mut self.state, State::standby(now)) {
            State::Holding(_) => vec![Action::Release, Action::Send(Message::Probe(Rank::Reserve))],
            State::Leaving { .. } => vec![Action::Release],
            State::Standby { .. } | State::Probing { .. } => Vec::new(),
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        match &self.state {
            State::Standby { probe_at } => (self.node.is_some() || self.lease.is_some()).then_some(*probe_at),
            State::Probing { next_at, .. } => Some(*next_at),
            State::Holding(tenure) => Some(tenure.renew_at),
            State::Leaving { release_at } => Some(*release_at),
        }
    }

    fn rank(&self, now: Instant) -> Option<Rank> {
        let lease = self.lease.filter(|(_, expires_at)| now < *expires_at).map(|(rank, _)| rank);
        let has_grace = matches!(&self.state, State::Holding(tenure) if now < tenure.grace_ends_at);
        self.node.max(lease).max(has_grace.then_some(Rank::Follower))
    }
}

impl State {
    fn standby(now: Instant) -> Self {
        Self::Standby { probe_at: now + SILENCE_TIMEOUT }
    }
}

impl Tenure {
    fn new(now: Instant) -> Self {
        Self {
            renew_at: now,
            announced_at: None,
            takeover_ends_at: now + TAKEOVER_PERIOD,
            grace_ends_at: now,
            conflict: None,
        }
    }

    fn poll(&mut self, rank: Rank, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        if now >= self.renew_at {
            self.renew_at = now + RENEW_INTERVAL;
            actions.push(Action::Renew);
            if rank != Rank::Leader {
                actions.push(Action::Send(Message::Heartbeat(rank)));
            }
        }

        let interval = match rank {
            _ if now < self.takeover_ends_at => RENEW_INTERVAL,
            Rank::Leader => LEADER_ANNOUNCE_INTERVAL,
            _ => ANNOUNCE_INTERVAL,
        };
        if self.announced_at.is_none_or(|at| now >= at + interval) {
            self.announced_at = Some(now);
            actions.push(Action::Send(Message::Announcement(rank)));
        }
        actions
    }

    /// Returns the duration of the conflict so far.
    fn record_response(&mut self, now: Instant) -> Duration {
        let ongoing = self.conflict.filter(|(_, latest)| now < *latest + CONFLICT_GAP);
        let first = ongoing.map_or(now, |(first, _)| first);
        self.conflict = Some((first, now));
        now - first
    }
}
