//! The simulation driver, which steps the hosts, network, clients and fault injection.
//!
//! A run has three phases. First the cluster forms. Then faults are injected according to the [`Plan`] while clients
//! send requests. Finally all faults are healed: within a bounded time every server must serve requests, all replicas
//! must agree, and the client history must be valid.

use std::{collections::BTreeSet, sync::Arc};

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use storage::{KeyRange, RangeRequest, Store, StoreError, Txn};
use tempfile::TempDir;

use super::{
    client::{Call, Client, ClientKnowledge, Watcher},
    disk::DiskFault,
    history,
    host::{Host, STEP, Slot},
    invariants,
    net::Net,
    observer,
    plan::{Fault, Plan},
    wall_clock,
};

/// The timeout for forming and healing, in milliseconds.
const TIMEOUT_MS: u64 = 60_000;

pub(super) struct World {
    plan: Plan,
    random: StdRng,
    now: u64,
    net: Net,
    hosts: Vec<Host>,
    clients: Vec<Client>,
    calls: Vec<Call>,
    known: ClientKnowledge,
    watchers: Vec<Watcher>,
    /// Scheduled actions and their due times.
    scheduled: Vec<(u64, Action)>,
    change: Option<PendingChange>,
    /// The host and ID of a member that has lost its state.
    damaged: Option<(usize, u64)>,
    /// Whether a removal was ever requested.
    has_removed: bool,
    next_id: u64,
    _dir: TempDir,
}

/// A scheduled action that ends a fault.
#[derive(Debug, Clone)]
enum Action {
    Start(usize),
    Resume(usize),
    Unblock(Vec<(usize, usize)>),
    SpeedUp(Vec<(usize, usize)>),
    RepairDisk(usize),
    /// Polls a graceful shutdown: the host, its incarnation and the completion flag.
    Closed(usize, u64, Arc<Mutex<bool>>),
}

/// A membership change in progress.
struct PendingChange {
    member_op: MemberOp,
    slot: Slot<()>,
    host: usize,
    incarnation: u64,
    until: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberOp {
    Join {
        host: usize,
        id: u64,
    },
    /// Removes a server. With `rejoin`, its host then joins with a new ID.
    Leave {
        host: usize,
        id: u64,
        rejoin: bool,
    },
    Transfer {
        id: u64,
    },
}

impl World {
    /// Runs the simulation for one seed.
    ///
    /// # Errors
    /// Describes the first violated invariant.
    pub(super) fn run(seed: u64) -> Result<Summary, String> {
        observer::install();
        let mut world = Self::new(seed);
        tracing::info!(plan = ?world.plan, "starting simulation");
        world.form()?;

        let end = world.now + world.plan.fault_duration;
        let mut next = world.now;
        while world.now < end {
            if world.now >= next {
                world.inject_fault();
                next = world.now + 1 + world.random.random_range(0..world.plan.fault_interval * 2);
            }
            world.step(true)?;
        }

        world.heal()?;
        let model = observer::with(|observer| history::check(observer, &world.calls, &world.watchers))?;
        world.check_replicas(&model)?;
        Ok(Summary {
            digest: observer::with(|observer| observer.digest),
            milliseconds: world.now,
            calls: world.calls.len(),
            succeeded: world.calls.iter().filter(|call| matches!(call.returned, Some((_, Ok(_))))).count(),
            entries: observer::with(|observer| observer.applied.len()),
        })
    }

    fn new(seed: u64) -> Self {
        let plan = Plan::from_seed(seed);
        let mut random = StdRng::seed_from_u64(!seed);

        // Prefer tmpfs: durability is simulated, so real disk I/O would only cost time.
        let shared = std::path::Path::new("/dev/shm");
        let dir = if shared.is_dir() { tempfile::tempdir_in(shared) } else { tempfile::tempdir() };
        let dir = dir.expect("failed to create a temporary directory");
        let net = Net::new(random.random(), plan.latency);
        let hosts: Vec<Host> = (0..plan.hosts).map(|index| Host::new(index, dir.path(), random.random())).collect();
        hosts.iter().for_each(|host| host.disk.set_max_latency(plan.max_write_latency));

        let ranges = [KeyRange::all(), KeyRange::prefix("c/"), KeyRange::key("a")];
        let watchers = (0..plan.watchers).filter_map(|n| ranges.get(n).cloned()).map(Watcher::new).collect();
        Self {
            random,
            now: 0,
            net,
            hosts,
            clients: (0..plan.clients).map(|_| Client::default()).collect(),
            calls: Vec::new(),
            known: ClientKnowledge::default(),
            watchers,
            scheduled: Vec::new(),
            change: None,
            damaged: None,
            has_removed: false,
            next_id: 1,
            plan,
            _dir: dir,
        }
    }

    /// Advances everything by one step.
    fn step(&mut self, send_requests: bool) -> Result<(), String> {
        self.now += STEP;
        let now = self.now;
        observer::with(|observer| observer.now = now);
        self.net.deliver(now);
        self.run_due_actions();
        for client in &mut self.clients {
            client.step(now, send_requests, &self.hosts, &mut self.random, &mut self.calls, &mut self.known);
        }

        for watcher in &mut self.watchers {
            watcher.step(&self.hosts, &mut self.random, &self.known)?;
        }
        self.poll_change();
        self.replace_damaged();
        for host in &mut self.hosts {
            host.step();
        }

        observer::with(|observer| {
            if let Some(violation) = observer.violation.take() {
                return Err(violation);
            }
            for host in &mut self.hosts {
                let name = host.index;
                invariants::check_host(observer, host)
                    .map_err(|reason| format!("at {now} ms, host-{name}: {reason}"))?;
            }
            Ok(())
        })?;
        self.restart_failed_hosts()
    }

    /// Restarts the processes that exited on an injected disk failure. They lose their unsynced data.
    fn restart_failed_hosts(&mut self) -> Result<(), String> {
        for index in 0..self.hosts.len() {
            let Some(reason) = self.hosts[index].ended() else { continue };
            if !reason.contains("simulated device") {
                return Err(format!("at {} ms, host-{index} exited: {reason}", self.now));
            }
            tracing::info!(index, reason, "process exited");
            self.hosts[index].end(&self.net, true);
            self.start_later(index);
        }
        Ok(())
    }

    fn start_later(&mut self, host: usize) {
        let at = self.now + self.random.random_range(0..3000);
        self.scheduled.push((at, Action::Start(host)));
    }

    fn run_due_actions(&mut self) {
        let now = self.now;
        let due: Vec<Action> =
            self.scheduled.extract_if(.., |(at, _)| *at <= now).map(|(_, scheduled)| scheduled).collect();
        for scheduled in due {
            tracing::debug!(?scheduled, "due");
            match scheduled {
                Action::Start(host) => {
                    let bootstrap = self.hosts[host].id == Some(1);
                    self.hosts[host].disk.set_fault(None);
                    self.hosts[host].start(&self.net, bootstrap, self.plan.limits);
                }
                Action::Resume(host) => self.hosts[host].resume(),
                Action::Unblock(routes) => routes.into_iter().for_each(|(from, to)| self.net.unblock(from, to)),
                Action::SpeedUp(routes) => routes.into_iter().for_each(|(from, to)| self.net.speed_up(from, to)),
                Action::RepairDisk(host) => self.hosts[host].disk.repair(),
                Action::Closed(host, incarnation, done) => {
                    if self.hosts[host].incarnation != incarnation || !self.hosts[host].is_running() {
                        continue;
                    }
                    if *done.lock() {
                        self.hosts[host].end(&self.net, false);
                        self.start_later(host);
                    } else {
                        self.scheduled.push((now + 10, Action::Closed(host, incarnation, done)));
                    }
                }
            }
        }
    }

    /// Forms the cluster by adding servers one at a time.
    fn form(&mut self) -> Result<(), String> {
        for host in 0..self.plan.servers {
            let id = self.new_server(host);
            self.hosts[host].start(&self.net, host == 0, self.plan.limits);
            if host > 0 {
                self.wait("a server joins", |world| {
                    if world.change.is_none() && !world.is_member(id) {
                        world.request_change(MemberOp::Join { host, id });
                    }
                    world.change.is_none() && world.is_member(id)
                })?;
            }
        }

        // Learners are promoted in pairs.
        self.wait("all servers vote", |world| world.voters().len() == world.plan.servers)
    }

    fn wait(&mut self, what: &str, mut until: impl FnMut(&mut Self) -> bool) -> Result<(), String> {
        let end = self.now + TIMEOUT_MS;
        while !until(self) {
            if self.now >= end {
                return Err(format!("at {} ms: timed out after {TIMEOUT_MS} ms waiting until {what}", self.now));
            }
            self.step(false)?;
        }
        Ok(())
    }

    fn new_server(&mut self, host: usize) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.hosts[host].id = Some(id);
        id
    }

    /// Returns the membership according to the server with the highest applied index.
    fn members(&self) -> Vec<crate::Member> {
        let stores = self.hosts.iter().filter_map(Host::store);
        stores.max_by_key(|store| store.progress().applied).map_or_else(Vec::new, |store| store.members())
    }

    fn is_member(&self, id: u64) -> bool {
        self.members().iter().any(|member| member.id == id)
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.members().iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    /// Sends a membership change to a random server other than its target.
    fn request_change(&mut self, member_op: MemberOp) {
        let target = match member_op {
            MemberOp::Join { host, .. } | MemberOp::Leave { host, .. } => Some(host),
            MemberOp::Transfer { .. } => None,
        };
        let others: Vec<&Host> =
            self.hosts.iter().filter(|host| host.is_serving() && Some(host.index) != target).collect();
        let Some(host) = others.choose(&mut self.random) else { return };
        let slot: Slot<()> = Arc::default();
        let response = slot.clone();
        let server = match member_op {
            MemberOp::Join { host, id } => self.hosts[host].server(id),
            _ => host.server(0),
        };
        self.has_removed |= matches!(member_op, MemberOp::Leave { .. });
        tracing::debug!(?member_op, host = host.index, "requested membership change");

        let sent = host.spawn(|store| async move {
            let result = match member_op {
                MemberOp::Join { id, .. } => store.add_learner(id, server).await,
                MemberOp::Leave { id, .. } => store.remove(id).await,
                MemberOp::Transfer { id } => store.transfer_leader(id).await,
            };
            *response.lock() = Some(result);
        });

        if sent {
            let until = self.now + 15_000;
            self.change =
                Some(PendingChange { member_op, slot, host: host.index, incarnation: host.incarnation, until });
        }
    }

    fn poll_change(&mut self) {
        let Some(change) = &self.change else { return };
        let response = change.slot.lock().take();
        let host = &self.hosts[change.host];
        let abandoned = host.incarnation != change.incarnation || !host.is_running() || self.now >= change.until;
        let member_op = change.member_op;
        match (response, member_op) {
            (None, _) if !abandoned => return,
            (Some(Ok(())), MemberOp::Leave { host, id, rejoin }) => {
                tracing::debug!(host, id, "server was removed");
                self.hosts[host].wipe(&self.net);
                if rejoin {
                    let id = self.new_server(host);
                    self.hosts[host].start(&self.net, false, self.plan.limits);
                    self.change = None;
                    self.request_change(MemberOp::Join { host, id });
                    return;
                }
            }
            (response, member_op) => tracing::debug!(?member_op, ?response, "membership change returned"),
        }

        self.change = None;
    }

    /// Resolves a host whose server is not a member, by adding it again or wiping it.
    fn finish_changes(&mut self) {
        if self.change.is_some() || self.damaged.is_some() {
            return;
        }

        let members: BTreeSet<u64> = self.members().iter().map(|member| member.id).collect();
        let outside =
            self.hosts.iter().find_map(|host| Some((host.index, host.id.filter(|id| !members.contains(id))?)));
        if let Some((host, id)) = outside {
            // A call whose response was lost may have removed it, in which case its ID cannot be reused.
            let removed = self.hosts.iter().filter_map(Host::store).any(|store| store.local.removed.contains(id));
            if removed {
                self.hosts[host].wipe(&self.net);
            } else {
                self.request_change(MemberOp::Join { host, id });
            }
        }
    }

    fn inject_fault(&mut self) {
        let running: Vec<usize> = self.hosts.iter().filter(|host| host.is_running()).map(|host| host.index).collect();
        let (Some(fault), Some(host)) =
            (self.plan.faults.choose(&mut self.random).copied(), running.choose(&mut self.random).copied())
        else {
            return;
        };

        let duration = self.random.random_range(50..4000);
        let end = self.now + duration;
        let others: Vec<usize> = (0..self.hosts.len()).filter(|other| *other != host).collect();
        tracing::debug!(?fault, host, duration, now = self.now, "injecting fault");

        match fault {
            Fault::Kill | Fault::PowerCut => {
                self.hosts[host].end(&self.net, fault == Fault::PowerCut);
                self.start_later(host);
            }
            Fault::Blackout => {
                for host in running {
                    self.hosts[host].end(&self.net, true);
                    self.start_later(host);
                }
            }
            Fault::Restart => {
                let done = self.hosts[host].close();
                self.scheduled.push((self.now + 10, Action::Closed(host, self.hosts[host].incarnation, done)));
            }
            Fault::Pause => {
                self.hosts[host].pause();
                self.scheduled.push((end, Action::Resume(host)));
            }
            Fault::Partition => {
                let side: BTreeSet<usize> = (0..self.hosts.len()).filter(|_| self.random.random_bool(0.5)).collect();
                self.block_until(end, |from, to| side.contains(&from) != side.contains(&to));
            }
            Fault::OneWay => {
                let Some(other) = others.choose(&mut self.random).copied() else { return };
                self.block_until(end, |from, to| (from, to) == (host, other));
            }
            Fault::Isolate => self.block_until(end, |from, to| from == host || to == host),
            Fault::Slow => {
                let milliseconds = self.random.random_range(20..400);
                let routes: Vec<_> = others.iter().flat_map(|other| [(host, *other), (*other, host)]).collect();
                routes.iter().for_each(|(from, to)| self.net.slow_down(*from, *to, milliseconds));
                self.scheduled.push((end, Action::SpeedUp(routes)));
            }
            Fault::Reset => self.net.reset(host),
            Fault::Stall => self.hosts[host].disk.stall(std::time::Duration::from_millis(duration)),
            Fault::BrokenSync | Fault::FullDisk => {
                let disk_fault = if fault == Fault::FullDisk { DiskFault::Full } else { DiskFault::Sync };
                self.hosts[host].disk.set_fault(Some(disk_fault));
                self.scheduled.push((end, Action::RepairDisk(host)));
            }
            Fault::SlowDisk | Fault::SlowDisks => {
                for host in if fault == Fault::SlowDisk { vec![host] } else { running } {
                    self.hosts[host].disk.set_sync_latency(Some(0..=1000));
                    self.scheduled.push((end + duration, Action::RepairDisk(host)));
                }
            }
            Fault::HungDisk => {
                self.hosts[host].disk.set_hung(true);
                self.scheduled.push((end + 3 * duration, Action::RepairDisk(host)));
            }
            Fault::DamagedDisk => self.damage(host),
            Fault::ClockStep => wall_clock::set_offset(self.random.random_range(-wall_clock::YEAR..wall_clock::YEAR)),
            Fault::Replace => {
                if let (None, None, Some(id)) = (&self.change, self.damaged, self.hosts[host].id) {
                    self.request_change(MemberOp::Leave { host, id, rejoin: true });
                }
            }
            Fault::Resize => self.resize(),
            Fault::Transfer => {
                let voters: Vec<u64> = self.voters().into_iter().collect();
                if let (None, Some(id)) = (&self.change, voters.choose(&mut self.random).copied()) {
                    self.request_change(MemberOp::Transfer { id });
                }
            }
        }
    }

    /// Erases a server's state. It is removed only afterwards, while other faults continue.
    fn damage(&mut self, host: usize) {
        // The other voters must keep a quorum, also in a joint configuration or under a change with an unknown outcome.
        let is_redundant = |host: &Host| {
            host.store().is_some_and(|store| {
                let membership = store.raft.server_metrics().borrow_watched().membership_config.clone();
                membership.membership().get_joint_config().iter().all(|voters| voters.len() >= 3)
            })
        };
        let id = self.hosts[host].id;
        if self.damaged.is_none()
            && !self.has_removed
            && self.hosts.iter().filter(|host| host.id.is_some()).all(is_redundant)
        {
            self.hosts[host].wipe(&self.net);
            self.damaged = id.map(|id| (host, id));
        }
    }

    /// Replaces the damaged server: removes its ID, and then joins its host under a new one.
    fn replace_damaged(&mut self) {
        let Some((host, id)) = self.damaged.filter(|_| self.change.is_none() && self.now.is_multiple_of(100)) else {
            return;
        };
        if self.hosts.iter().filter_map(Host::store).any(|store| store.is_removed(id)) {
            self.damaged = None;
            let id = self.new_server(host);
            self.hosts[host].start(&self.net, false, self.plan.limits);
            self.request_change(MemberOp::Join { host, id });
        } else {
            self.request_change(MemberOp::Leave { host, id, rejoin: false });
        }
    }

    fn block_until(&mut self, end: u64, blocked: impl Fn(usize, usize) -> bool) {
        let all = 0..self.hosts.len();
        let routes: Vec<(usize, usize)> = all
            .clone()
            .flat_map(|from| all.clone().map(move |to| (from, to)))
            .filter(|(from, to)| blocked(*from, *to))
            .collect();
        routes.iter().for_each(|(from, to)| self.net.block(*from, *to));
        self.scheduled.push((end, Action::Unblock(routes)));
    }

    fn resize(&mut self) {
        if self.change.is_some() || self.damaged.is_some() {
            return;
        }

        let free = self.hosts.iter().find(|host| host.id.is_none()).map(|host| host.index);
        if let Some(host) = free {
            let id = self.new_server(host);
            self.hosts[host].start(&self.net, false, self.plan.limits);
            self.request_change(MemberOp::Join { host, id });
            return;
        }

        let members = self.hosts.iter().filter_map(|host| Some((host.index, host.id?)));
        let members: Vec<(usize, u64)> = members.collect();
        if let Some((host, id)) = members.choose(&mut self.random).copied()
            && members.len() > 1
        {
            self.request_change(MemberOp::Leave { host, id, rejoin: false });
        }
    }

    /// Heals all faults and waits for the cluster to recover.
    fn heal(&mut self) -> Result<(), String> {
        tracing::info!(now = self.now, "healing all faults");
        // Let pending graceful shutdowns finish; those processes are then restarted.
        self.scheduled.retain(|(_, scheduled)| matches!(scheduled, Action::Closed(..)));
        self.net.heal();
        for host in &mut self.hosts {
            host.resume();
            host.disk.repair();
        }

        self.wait("every server serves", |world| {
            for index in 0..world.hosts.len() {
                let bootstrap = world.hosts[index].id == Some(1);
                world.hosts[index].start(&world.net, bootstrap, world.plan.limits);
            }
            world.finish_changes();
            let members: BTreeSet<u64> = world.members().iter().map(|member| member.id).collect();
            let ids: BTreeSet<u64> = world.hosts.iter().filter_map(|host| host.id).collect();
            let shutting_down = world.scheduled.iter().any(|(_, scheduled)| matches!(scheduled, Action::Closed(..)));
            !shutting_down
                && world.damaged.is_none()
                && world.change.is_none()
                && ids == members
                && world.clients.iter().all(Client::is_idle)
        })?;

        for index in 0..self.hosts.len() {
            if self.hosts[index].id.is_some() {
                self.check_read_write(index)?;
            }
        }
        self.settle()
    }

    /// Waits until all servers have applied the committed log and watches have had time to deliver it.
    fn settle(&mut self) -> Result<(), String> {
        loop {
            self.wait("all servers have applied the same", |world| {
                // A membership change with an unknown outcome may only commit now.
                world.finish_changes();
                world.applied_by_all().is_some()
            })?;

            let applied = self.applied_by_all();
            for _ in 0..50 {
                self.step(false)?;
            }

            // A lease may have expired in the meantime.
            if self.applied_by_all() == applied {
                return Ok(());
            }
        }
    }

    /// Returns the last committed index, if all servers have applied it.
    fn applied_by_all(&self) -> Option<u64> {
        let last = observer::with(|observer| observer.applied.keys().next_back().copied())?;
        let mut stores = self.hosts.iter().filter_map(Host::store);
        stores.all(|store| store.progress().applied == last).then_some(last)
    }

    /// Checks that a write and a read succeed through one server.
    fn check_read_write(&mut self, index: usize) -> Result<(), String> {
        let mut slot: Slot<()> = Arc::default();
        let mut in_flight = false;
        self.wait(&format!("host-{index} accepts a write"), move |world| {
            // A membership change with an unknown outcome may only commit now, and may remove this server.
            world.finish_changes();
            if world.hosts[index].id.is_none() {
                return true;
            }

            if let Some(response) = slot.lock().take() {
                if response.is_ok() {
                    return true;
                }
                in_flight = false;
            }

            if !in_flight {
                slot = Arc::default();
                let response = slot.clone();
                in_flight = world.hosts[index].spawn(|store| async move {
                    let op = storage::Op::Put { key: "healed".into(), value: "yes".into(), lease: 0 };
                    let written = store.txn(Txn { success: vec![op], ..Txn::default() }).await;
                    let read = store.range(RangeRequest::new(KeyRange::key("healed"))).await;
                    let both = written.and(read).and_then(|found| match found.kvs.is_empty() {
                        true => Err(StoreError::Unavailable("the written key is missing".to_owned())),
                        false => Ok(()),
                    });
                    *response.lock() = Some(both);
                });
            }

            false
        })
    }

    /// Checks that every replica equals the model.
    fn check_replicas(&self, model: &super::model::Model) -> Result<(), String> {
        let expected = model.at(model.revision()).ok_or("the model has no current state")?;
        let expected: Vec<_> = expected.values().cloned().collect();
        for host in &self.hosts {
            let Some(store) = host.store() else { continue };
            let found = store.keyspace().range(&RangeRequest::new(KeyRange::all()));
            let found = found.map_err(|error| format!("host-{}: {error}", host.index))?;
            if found.kvs != expected || found.revision != model.revision() {
                return Err(format!(
                    "host-{} has {:?} at revision {}, expected {expected:?} at {}",
                    host.index,
                    found.kvs,
                    found.revision,
                    model.revision()
                ));
            }
        }

        Ok(())
    }
}

/// The result of a successful run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Summary {
    /// A hash of the run, which is the same for the same seed.
    pub(super) digest: u64,
    pub(super) milliseconds: u64,
    pub(super) calls: usize,
    pub(super) succeeded: usize,
    pub(super) entries: usize,
}
