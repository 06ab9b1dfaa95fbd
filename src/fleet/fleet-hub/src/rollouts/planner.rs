//! Decides which sites get the version of a channel. It does no I/O and reads no clock.
//!
//! ```text
//!   new version ─► wave 1 ─ soak ─► wave 2 ─ soak ─► … ─► last wave ─► Complete
//!                    └──────────────────┴── too many failures ──┴─► Halted ─ resume ─► the same wave
//! ```
//!
//! A wave gets only connected sites. The others get the version once it is complete, and so has become the baseline. A plan with
//! one wave and no window makes it the baseline at once, and never halts.

use std::{collections::BTreeSet, mem, sync::Arc, time::Duration};

use fleet::{
    Channel, Site,
    plan::{Amount, Plan, Request},
    progress::{Progress, SiteState},
    rollout::{Group, HistoryEntry, Phase, Status, Version},
};
use jiff::Timestamp;
use tokio::time::Instant;

/// A channel with more sites gets [`DEFAULT_WAVES`].
const SINGLE_WAVE_SITES_MAX: usize = 10;
const DEFAULT_WAVES: [Amount; 2] = [Amount::Sites(5), Amount::Percent(25)];
const DEFAULT_SOAK: Duration = Duration::from_secs(180);
/// A version can take a site offline, so a wave waits while more than one in this many of its sites are.
const OFFLINE_ONE_IN: usize = 5;
const HISTORY_MAX: usize = 10;
const REASON_CHARS_MAX: usize = 300;

/// The version that a tag names.
pub struct Published {
    pub digest: String,
    pub content: String,
    /// `None` if an earlier release has moved the tag, and so has sent the version to all sites.
    pub publisher: Option<String>,
}

pub struct Planner {
    channel: Channel,
    pub status: Status,
    /// The start of the current wave's soak. It is not stored, because the time in which no leader was watching shows nothing.
    healthy_since: Option<Instant>,
}

impl Planner {
    pub fn new(channel: Channel, status: Status) -> Self {
        Self { channel, status, healthy_since: None }
    }

    /// Takes the channel's tag and the latest request.
    pub fn observe(
        &mut self,
        published: Option<Published>,
        request: Option<Request>,
        sites: &[Arc<Site>],
        now: Timestamp,
    ) {
        let Some(published) = published else {
            self.status = Status { history: mem::take(&mut self.status.history), ..Status::default() };
            return;
        };
        let request = request.filter(|request| request.digest == published.digest && request.id != self.status.request);

        if self.status.digest() != Some(&published.digest) {
            self.start(published, request.as_ref().map(|request| request.plan.clone()), now);
        }
        if let Some(Request { id, resumes, plan, .. }) = request {
            self.status.request = id;
            self.status.plan = plan.or(mem::take(&mut self.status.plan));
            if resumes {
                self.resume(sites);
            }
        }
    }

    /// Takes the sites that follow the channel. Returns the time after which the status may change even if they do not.
    pub fn advance(&mut self, sites: &[Arc<Site>], now: Timestamp, instant: Instant) -> Option<Duration> {
        let names = BTreeSet::from_iter(sites.iter().map(|site| name(site)));
        for group in &mut self.status.groups {
            group.sites.retain(|site| names.contains(site.as_str()));
        }

        let window = self.status.plan.window.clone();
        let obstacle = window.as_ref().and_then(|window| window.obstacle(now));
        let mut soak = None;
        match self.status.phase {
            // Further sites of the wave may fail after the halt.
            Phase::Halted => {
                if let Some(message) = self.describe_failures(&self.reached(sites)) {
                    self.status.message = message;
                }
            }
            Phase::Superseded => {}
            // These sites were offline in the last wave.
            Phase::Complete if obstacle.is_none() && !self.status.groups.is_empty() => {
                self.unpin(&BTreeSet::from_iter(sites.iter().filter(|it| it.status.connected).map(|it| name(it))));
            }
            Phase::Complete => {}
            Phase::Progressing | Phase::Waiting | Phase::Failed => {
                soak = self.run_waves(sites, obstacle.as_deref(), instant)
            }
        }

        self.status.groups.retain(|group| !group.sites.is_empty());
        let Status { version, phase, message, history, .. } = &mut self.status;
        if let Some(entry) = history.first_mut().filter(|_| version.is_some()) {
            entry.outcome = *phase;
            entry.message.clone_from(message);
        }
        soak.into_iter().chain(window.and_then(|window| window.until_change(now))).min()
    }

    fn start(&mut self, Published { digest, content, publisher }: Published, plan: Option<Plan>, now: Timestamp) {
        let mut history = mem::take(&mut self.status.history);
        if let Some(entry) = history.first_mut().filter(|it| matches!(it.outcome, Phase::Progressing | Phase::Waiting))
        {
            entry.outcome = Phase::Superseded;
        }

        // All sites have run this content before, so a rollback takes one wave.
        let is_baseline = |entry: &HistoryEntry| self.status.baseline.as_ref() == Some(&entry.version);
        let is_proven =
            history.iter().any(|it| it.content == content && (it.outcome == Phase::Complete || is_baseline(it)));
        let defaults = Plan { waves: (is_proven || publisher.is_none()).then(Vec::new), ..Plan::default() };

        let time = publisher.as_ref().and_then(|_| u64::try_from(now.as_millisecond()).ok()).unwrap_or(0);
        let number = history.first().map_or(0, |entry| entry.version.number).saturating_add(1).max(time);
        let version = Version { digest, number };
        let entry = HistoryEntry {
            version: version.clone(),
            content,
            publisher: publisher.unwrap_or_default(),
            time: now,
            outcome: Phase::Progressing,
            message: String::new(),
        };
        history.insert(0, entry);
        history.truncate(HISTORY_MAX);

        self.healthy_since = None;
        self.status = Status {
            version: Some(version),
            phase: Phase::Progressing,
            plan: plan.unwrap_or_default().or(defaults),
            baseline: self.status.baseline.take(),
            groups: mem::take(&mut self.status.groups),
            history,
            ..Status::default()
        };
    }

    /// Excuses the sites that have halted the rollout, or else those that it waits for.
    fn resume(&mut self, sites: &[Arc<Site>]) {
        let is_halted = self.status.phase == Phase::Halted;
        let is_obstacle =
            |site: &Progress| site.last_state.is_unhealthy() || (!is_halted && site.state != SiteState::Current);
        let reached = self.reached(sites);
        // No site of this wave can show that the version works.
        let is_hopeless = !reached.is_empty() && reached.iter().all(|site| is_obstacle(site) || !site.connected);
        if is_hopeless && !self.is_last_wave() {
            self.start_wave(sites.len());
        }

        let obstacles = reached.into_iter().filter(is_obstacle);
        self.status.excused.extend(obstacles.map(|site| site.name));
        if is_halted {
            self.status.phase = Phase::Progressing;
        }
    }

    /// Returns the rest of the soak, if that is all that the next wave waits for.
    fn run_waves(&mut self, sites: &[Arc<Site>], closed_window: Option<&str>, now: Instant) -> Option<Duration> {
        loop {
            if self.status.wave > 0 {
                if closed_window.is_none() {
                    self.fill_wave(sites);
                }
                if !self.judge_wave(sites) {
                    self.healthy_since = None;
                    return None;
                }

                let soak = self.status.plan.soak_seconds.map_or(DEFAULT_SOAK, Duration::from_secs);
                let rest = soak.saturating_sub(now - *self.healthy_since.get_or_insert(now));
                if !rest.is_zero() {
                    self.set_phase(Phase::Progressing, format!("its sites must stay healthy for {} s", soak.as_secs()));
                    return Some(rest);
                }
            }

            if let Some(reason) = closed_window {
                self.set_phase(Phase::Waiting, reason.to_owned());
                return None;
            }
            self.start_wave(sites.len());
        }
    }

    fn start_wave(&mut self, total: usize) {
        let status = &mut self.status;
        let default = || if total > SINGLE_WAVE_SITES_MAX { DEFAULT_WAVES.to_vec() } else { Vec::new() };
        let sizes = status.plan.waves.get_or_insert_with(default).iter().map(|amount| amount.of(total).max(1));
        let later = BTreeSet::from_iter(sizes.filter(|size| *size > status.wave_size && *size < total));

        status.wave += 1;
        status.waves = status.wave + later.len();
        status.wave_size = later.first().copied().unwrap_or(total);
        self.healthy_since = None;
        if status.waves == 1 && status.plan.window.is_none() {
            status.baseline.clone_from(&status.version);
            status.groups.clear();
        }
    }

    /// Adds connected sites until the wave has its size.
    fn fill_wave(&mut self, sites: &[Arc<Site>]) {
        let Status { version, baseline, wave_size, .. } = &self.status;
        let is_last = self.is_last_wave();
        let (reached, others): (Vec<_>, Vec<_>) = sites.iter().partition(|site| self.has_reached(site));
        let vacancies = if is_last { usize::MAX } else { wave_size.saturating_sub(reached.len()) };
        if vacancies == 0 {
            return;
        }

        let mut candidates = Vec::new();
        for site in others.into_iter().filter(|site| site.status.connected) {
            let state = Progress::in_rollout(site, &self.channel, &self.status).state;
            let number = |version: Option<&Version>| version.map(|version| version.number);
            // A site on a halted version needs the fix first, and shows whether it works.
            let is_ahead = number(self.status.assigned(name(site))) > number(baseline.as_ref());
            let is_excused = state.is_unhealthy() && !is_ahead;
            if is_last || !(site.spec.hold || state == SiteState::Held) {
                candidates.push((!is_ahead, is_excused, oci::Digest::of(name(site).as_bytes()), name(site)));
            }
        }
        candidates.sort_unstable();
        candidates.truncate(vacancies);

        let version = version.clone();
        let names = BTreeSet::from_iter(candidates.iter().map(|(.., name)| *name));
        let excused = candidates.iter().filter(|(_, is_excused, ..)| *is_excused);
        self.status.excused.extend(excused.map(|(.., name)| (*name).to_owned()));
        self.pin(version, &names);
    }

    /// Returns whether the wave is healthy, and a further one follows. Otherwise it sets the phase.
    fn judge_wave(&mut self, sites: &[Arc<Site>]) -> bool {
        let reached = self.reached(sites);
        let counted = Vec::from_iter(reached.iter().filter(|site| !self.status.excused.contains(&site.name)));
        let offline = counted.iter().filter(|site| !site.connected && !site.last_state.is_unhealthy()).count();
        let is_staged = self.status.baseline != self.status.version;

        let (phase, message) = match self.describe_failures(&reached) {
            Some(message) => (if is_staged { Phase::Halted } else { Phase::Failed }, message),
            None if counted.iter().any(|site| site.state.is_busy()) => {
                (Phase::Progressing, "its sites are applying the version".to_owned())
            }
            None if self.is_last_wave() => {
                self.complete(sites);
                (Phase::Complete, String::new())
            }
            None if offline * OFFLINE_ONE_IN > reached.len() => (
                Phase::Waiting,
                format!("{offline} of {} sites have gone offline since they got the version", reached.len()),
            ),
            None if reached.iter().all(|site| site.state != SiteState::Current) => {
                (Phase::Waiting, "no connected site has shown that the version works".to_owned())
            }
            None => return true,
        };
        self.set_phase(phase, message);
        false
    }

    /// Returns `None` unless more of the `reached` sites have failed than the plan allows.
    fn describe_failures(&self, reached: &[Progress]) -> Option<String> {
        let has_failed = |site: &&Progress| site.last_state.is_unhealthy() && !self.status.excused.contains(&site.name);
        let failed = Vec::from_iter(reached.iter().filter(has_failed));
        let allowed = self.status.plan.max_failed.map_or(0, |amount| amount.of(reached.len()));

        let Progress { name, message, .. } =
            failed.iter().min_by_key(|site| &site.name).filter(|_| failed.len() > allowed)?;
        Some(format!("{} of {} sites have failed; {name}: {message:.REASON_CHARS_MAX$}", failed.len(), reached.len()))
    }

    fn complete(&mut self, sites: &[Arc<Site>]) {
        let version = self.status.version.clone();
        if self.status.plan.window.is_some() {
            // A site that returns outside the window keeps its version.
            let has_baseline = |site: &&str| self.status.groups.iter().all(|group| !group.sites.contains(*site));
            let stragglers = BTreeSet::from_iter(sites.iter().map(|site| name(site)).filter(has_baseline));
            self.pin(self.status.baseline.clone(), &stragglers);
            self.status.groups.retain(|group| group.version != version);
        } else {
            self.status.groups.clear();
        }
        self.status.baseline = version;
        self.status.excused.clear();
    }

    fn is_last_wave(&self) -> bool {
        self.status.wave == self.status.waves
    }

    fn has_reached(&self, site: &Site) -> bool {
        self.status.assigned(name(site)) == self.status.version.as_ref()
    }

    fn reached(&self, sites: &[Arc<Site>]) -> Vec<Progress> {
        let reached = sites.iter().filter(|site| self.has_reached(site));
        reached.map(|site| Progress::towards(site, &self.channel, self.status.digest())).collect()
    }

    fn set_phase(&mut self, phase: Phase, message: String) {
        self.status.phase = phase;
        self.status.message = message;
    }

    fn pin(&mut self, version: Option<Version>, sites: &BTreeSet<&str>) {
        self.unpin(sites);
        let sites = sites.iter().map(|site| (*site).to_owned());
        match self.status.groups.iter_mut().find(|group| group.version == version) {
            Some(group) => group.sites.extend(sites),
            None => self.status.groups.push(Group { version, sites: sites.collect() }),
        }
    }

    fn unpin(&mut self, sites: &BTreeSet<&str>) {
        for group in &mut self.status.groups {
            group.sites.retain(|site| !sites.contains(site.as_str()));
        }
    }
}

fn name(site: &Site) -> &str {
    site.metadata.name.as_deref().unwrap_or_default()
}
