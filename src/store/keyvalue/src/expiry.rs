//! Finds the entries whose expiration has passed.
//!
//! The expiration is in a header of the value, so one write replaces both, and there is no index to maintain. The leader instead
//! sweeps a namespace when its earliest known expiration has passed. A new leader knows none. It first sweeps a namespace when that
//! gets an expiring value or reaches a quota, so a cluster without such values reads nothing.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use component_base::SharedClock;
use guest_data::Replica;
use storage::{KeyRange, StoreError};

use crate::layout;

/// The start of a value that expires. The time follows, in seconds since the Unix epoch.
const HEADER: &[u8] = b"\0coracle-kv-1\n{\"expiration\":";
/// One step of a sweep reads this much, which bounds how long writes wait behind it.
const STEP_KEYS: usize = 128;
const STEP_BYTES: usize = 1 << 20;
/// The pause after a sweep, as a multiple of the time that it took. This bounds its share of a core.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The schedule of the sweeps.
pub(crate) struct Sweeper {
    clock: SharedClock,
    /// By the namespace's UID. A namespace is missing until its first sweep is scheduled.
    schedules: HashMap<String, Schedule>,
    current: Option<Sweep>,
}

struct Schedule {
    /// The earliest expiration among the entries that were written or kept since the last sweep began.
    earliest: Option<u64>,
    not_before: Instant,
}

struct Sweep {
    uid: String,
    /// The keys that have not been read yet.
    remaining: KeyRange,
    elapsed: Duration,
}

/// The result of one step of a sweep.
pub(crate) struct Expired {
    pub uid: String,
    pub entries: Vec<(Bytes, Bytes)>,
}

impl Sweeper {
    pub fn new(clock: SharedClock) -> Self {
        Self { clock, schedules: HashMap::new(), current: None }
    }

    /// Notes a value that a namespace writes.
    pub fn observe(&mut self, uid: &str, value: &[u8]) {
        if let Some(expiration) = expiration_of(value) {
            self.schedule(uid).expire_at(expiration);
        }
    }

    /// Schedules the first sweep of a namespace, unless it has had one.
    pub fn sweep_once(&mut self, uid: &str) {
        self.schedule(uid);
    }

    /// Returns the schedule of a namespace. If it had none, a sweep is due, because earlier leaders may have stored expiring values.
    fn schedule(&mut self, uid: &str) -> &mut Schedule {
        let due = || Schedule { earliest: Some(0), not_before: Instant::now() };
        self.schedules.entry(uid.to_owned()).or_insert_with(due)
    }

    pub fn remove(&mut self, uid: &str) {
        self.schedules.remove(uid);
    }

    /// Returns the time until [`Self::step`] has work.
    pub fn delay(&self) -> Option<Duration> {
        match self.current {
            Some(_) => Some(Duration::ZERO),
            None => self.schedules.values().filter_map(|schedule| schedule.delay(self.unix_time())).min(),
        }
    }

    /// Continues the current sweep, or starts one that is due.
    pub fn step(&mut self, replica: &Replica) -> Result<Option<Expired>, StoreError> {
        let start = Instant::now();
        let now = self.unix_time();
        if self.current.is_none() {
            self.current = self.start_sweep(now);
        }
        let Some(mut sweep) = self.current.take() else { return Ok(None) };
        let Some(schedule) = self.schedules.get_mut(&sweep.uid) else { return Ok(None) };

        let mut expired = Expired { uid: sweep.uid.clone(), entries: Vec::new() };
        let mut bytes = 0;
        let page = replica.keys(sweep.remaining.clone(), STEP_KEYS)?;
        let mut keys = page.kvs.into_iter().map(|kv| kv.key);
        while bytes < STEP_BYTES
            && let Some(key) = keys.next()
        {
            sweep.remaining.start = [&key[..], b"\0"].concat().into();
            let value = replica.get(&key)?.unwrap_or_default();
            bytes += value.len();
            match expiration_of(&value) {
                Some(expiration) if expiration <= now.as_secs() => expired.entries.push((key, value)),
                Some(expiration) => schedule.expire_at(expiration),
                None => {}
            }
        }

        sweep.elapsed += start.elapsed();
        if !page.more && keys.next().is_none() {
            schedule.not_before = Instant::now() + PAUSE_MIN.max(sweep.elapsed * PAUSE_FACTOR);
        } else {
            self.current = Some(sweep);
        }
        Ok(Some(expired))
    }

    fn start_sweep(&mut self, now: Duration) -> Option<Sweep> {
        let (uid, schedule) =
            self.schedules.iter_mut().find(|(_, schedule)| schedule.delay(now) == Some(Duration::ZERO))?;
        schedule.earliest = None;
        Some(Sweep { uid: uid.clone(), remaining: KeyRange::prefix(layout::entries(uid)), elapsed: Duration::ZERO })
    }

    fn unix_time(&self) -> Duration {
        self.clock.now().as_duration().try_into().unwrap_or_default()
    }
}

impl Schedule {
    fn expire_at(&mut self, expiration: u64) {
        self.earliest = Some(self.earliest.map_or(expiration, |earliest| earliest.min(expiration)));
    }

    fn delay(&self, now: Duration) -> Option<Duration> {
        let until_expiration = Duration::from_secs(self.earliest?).saturating_sub(now);
        Some(until_expiration.max(self.not_before.saturating_duration_since(Instant::now())))
    }
}

fn expiration_of(value: &[u8]) -> Option<u64> {
    let rest = value.strip_prefix(HEADER)?;
    let (digits, end) = rest.split_at(rest.iter().position(|byte| !byte.is_ascii_digit())?);
    // JavaScript writes a huge number with an exponent.
    matches!(end.first(), Some(b',' | b'}')).then(|| str::from_utf8(digits).ok()?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_number_in_the_header_is_an_expiration() {
        for (header, expected) in [
            (r#"{"expiration":4102444800,"metadata":{"note":"a\nb"}}"#, Some(4_102_444_800)),
            (r#"{"expiration":7}"#, Some(7)),
            (r#"{"expiration":1e+21}"#, None),
            (r#"{"expiration":99999999999999999999}"#, None),
            (r#"{"expiration":null}"#, None),
            (r#"{"expiration":7"#, None),
            (r#"{"metadata":{"expiration":7}}"#, None),
        ] {
            assert_eq!(expiration_of(format!("\0coracle-kv-1\n{header}").as_bytes()), expected, "{header}");
        }
        assert_eq!(expiration_of(br#"{"expiration":7}"#), None);
    }
}
