//! Takes the time from the servers while the host's clock is not synchronized, as a [`correction`] within the process.
//!
//! A server sends one report to each TLS client that offers [`ALPN`], and reads nothing. The client verifies the
//! server's certificate except for its validity period, so this works between clocks that are years apart.
//!
//! A report has the server's own time, without what it has taken from others. A wrong time therefore does not circulate,
//! and its effect ends with the next report after it is corrected.

#![forbid(unsafe_code)]

mod estimate;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    path::Path,
    sync::{Arc, LazyLock},
    time::Duration,
};

use api_client::pool::{Address, connect_tls};
use component_base::{
    Backoff, Clock, SystemClock,
    clock::{
        EARLIEST_PLAUSIBLE_TIME,
        correction::{self, Reading},
    },
};
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use net_utils::tls;
use parking_lot::Mutex;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{sleep, timeout},
};

use self::estimate::{Source, estimate};

/// The ALPN protocol of a request for the time, on the API port.
pub const ALPN: &[u8] = b"coracle-time/1";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const REPORT_BYTES_MAX: u64 = 1024;
/// Limits the requests that invalid certificates cause.
const SKEW_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// The first delay after a jump. It grows, so a wrong time that is undone lasts about twice as long at most.
const RECHECK_DELAY: Duration = Duration::from_secs(60);
/// A smaller correction is ordinary drift, and is only logged.
const REPAIR_MIN: SignedDuration = SignedDuration::from_hours(1);

/// There is one per process, like the correction.
static STATE: LazyLock<Mutex<State>> = LazyLock::new(|| Mutex::new(State::new(Reading::now())));

#[derive(Debug, Serialize, Deserialize)]
struct Report {
    /// The member ID, because a server can have several addresses.
    server: u64,
    time: Timestamp,
    synchronized: bool,
    stepped: bool,
}

struct State {
    /// The member ID, if this process is a server.
    server: Option<u64>,
    reading: Reading,
    /// The host's own time at `reading`. It is ahead of the system clock if that is known to be wrong.
    own: Source,
    /// The last report from each address, and when it arrived. It outlasts an outage of its server.
    reports: BTreeMap<Address, (Report, Reading)>,
}

impl State {
    fn new(reading: Reading) -> Self {
        let own = Source { time: reading.system, is_synchronized: false, has_stepped: false };
        Self { server: None, reading, own, reports: BTreeMap::new() }
    }

    /// Advances to `reading`, and returns the estimated time.
    fn advance(&mut self, reading: Reading, is_synchronized: bool) -> Timestamp {
        let advanced = |time: Timestamp, since| time.checked_add(reading.elapsed_since(since)).unwrap_or(time);
        let is_plausible = reading.system >= EARLIEST_PLAUSIBLE_TIME;
        let is_synchronized = is_synchronized && is_plausible;
        let has_stepped = is_plausible && reading.has_stepped_since(self.reading);
        let is_set = is_synchronized || has_stepped;
        let was_ahead = self.own.time > self.reading.system;

        let continues = !is_set && (was_ahead || !is_plausible);
        let time = if continues { advanced(self.own.time, self.reading).max(reading.system) } else { reading.system };
        self.own = Source { time, is_synchronized, has_stepped: self.own.has_stepped || has_stepped };
        self.reading = reading;
        if is_synchronized {
            return time;
        }

        let reported = self.reports.values().map(|(report, received)| {
            let time = advanced(report.time, *received);
            (report.server, Source { time, is_synchronized: report.synchronized, has_stepped: report.stepped })
        });
        let servers: BTreeMap<_, _> = reported.chain(self.server.map(|id| (id, self.own))).collect();
        estimate(time, &servers.into_values().collect::<Vec<_>>())
    }
}

/// Declares this process to be server `id`, and the time to be at least `lower_bound` until the system clock is set.
pub fn start_server(id: u64, lower_bound: Timestamp) {
    {
        let mut state = STATE.lock();
        state.server = Some(id);
        state.reading = Reading::now();
        state.own.time = lower_bound.max(state.reading.system);
    }
    update();
}

/// Sends this server's report to a client that has negotiated [`ALPN`].
///
/// # Errors
/// If the connection fails.
pub async fn serve(mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
    let own = update();
    let server = STATE.lock().server.unwrap_or_default();
    let report = Report { server, time: own.time, synchronized: own.is_synchronized, stepped: own.has_stepped };
    let bytes = serde_json::to_vec(&report)?;
    stream.write_all(&bytes).await?;
    stream.shutdown().await
}

/// Calls [`refresh`] every `interval`, after a clock jump, and when a certificate suggests skew.
pub async fn follow(
    servers: impl Fn() -> Vec<Address>,
    verifier: Arc<dyn tls::CertificateCheck>,
    interval: Duration,
) -> Infallible {
    // The node of `coracle up` leaves this to the server in its process.
    static FOLLOWER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _exclusive = FOLLOWER.lock().await;

    let mut retry_backoff = Backoff::new(Duration::from_secs(1), interval);
    let mut skew_backoff = SKEW_BACKOFF;
    let mut recheck_backoff: Option<Backoff> = None;
    loop {
        let jump = SystemClock.jump();
        let addresses = servers();
        STATE.lock().reports.retain(|address, _| addresses.contains(address));
        let delay = if refresh(&addresses, verifier.clone()).await {
            retry_backoff.reset();
            interval
        } else {
            retry_backoff.next_delay()
        };

        let delay = recheck_backoff.as_mut().map_or(delay, |backoff| backoff.next_delay().min(delay));
        let pause = skew_backoff.next_delay();
        tokio::select! {
            () = sleep(delay) => skew_backoff.reset(),
            () = jump => {
                skew_backoff.reset();
                recheck_backoff = Some(Backoff::new(RECHECK_DELAY, interval));
            }
            () = async { sleep(pause).await; correction::skew_suspected().await } => {}
        }
    }
}

/// Requests the time from `servers` and corrects the clock, unless it is synchronized. Returns false if a request failed.
pub async fn refresh(servers: &[Address], verifier: Arc<dyn tls::CertificateCheck>) -> bool {
    if update().is_synchronized {
        return true;
    }

    let mut config = tls::client_config(tls::ignoring_validity_period(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    let config = Arc::new(config);
    let requests: Vec<_> = servers.iter().map(|address| timeout(REQUEST_TIMEOUT, request(address, &config))).collect();

    // The reports take effect together, so that the first to arrive is not a majority by itself.
    let responses = join_all(requests).await;
    let mut is_complete = true;
    for (address, response) in servers.iter().zip(responses) {
        match response.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(report) => {
                STATE.lock().reports.insert(address.clone(), report);
            }
            Err(error) => {
                tracing::debug!(%address, %error, "failed to get the time");
                is_complete = false;
            }
        }
    }

    update();
    is_complete
}

async fn request(address: &Address, config: &Arc<ClientConfig>) -> io::Result<(Report, Reading)> {
    let stream = connect_tls(address, config.clone()).await.map_err(io::Error::other)?;
    let mut bytes = Vec::new();
    stream.take(REPORT_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok((serde_json::from_slice(&bytes)?, Reading::now()))
}

/// Brings the correction up to date, and returns the host's own clock.
fn update() -> Source {
    let mut state = STATE.lock();
    let reading = Reading::now();
    let offset = state.advance(reading, correction::is_synchronized() == Some(true)).duration_since(reading.system);
    let has_changed = correction::set(offset, reading);
    let own = state.own;
    drop(state);

    if has_changed && offset >= REPAIR_MIN {
        let cause = format!("the system clock is at {:.0} and is not synchronized", reading.system);
        let action = format!("continued with the cluster's time, {:.0}", SystemClock.now());
        fs_utils::repairs::record(Path::new("clock"), cause, &action);
    } else if has_changed {
        tracing::info!(seconds = correction::offset().as_secs(), "changed the correction of the system clock");
    }
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);
    const HOUR: SignedDuration = SignedDuration::from_hours(1);

    /// A server that booted in 1970 and has stored `time`.
    fn booted_without_rtc(time: Timestamp) -> State {
        let mut state = State::new(Reading { system: Timestamp::UNIX_EPOCH, ..Reading::now() });
        state.server = Some(1);
        state.own.time = time;
        state
    }

    fn an_hour_later(state: &State, system: Timestamp) -> Reading {
        Reading { system, monotonic: state.reading.monotonic + HOUR.unsigned_abs() }
    }

    #[test]
    fn lower_bound_advances_until_the_clock_is_set() {
        let mut state = booted_without_rtc(NOW);
        assert_eq!(state.advance(an_hour_later(&state, Timestamp::UNIX_EPOCH + HOUR), false), NOW + HOUR);
        assert_eq!(state.advance(an_hour_later(&state, NOW - HOUR * 9), false), NOW - HOUR * 9);
        assert!(state.own.has_stepped);
    }

    #[test]
    fn step_to_an_implausible_time_is_ignored() {
        let mut state = State::new(Reading { system: NOW, ..Reading::now() });
        assert_eq!(state.advance(an_hour_later(&state, Timestamp::UNIX_EPOCH), true), NOW + HOUR);
    }

    #[test]
    fn time_of_a_peer_is_not_passed_on_and_does_not_move_a_synchronized_clock() {
        let mut state = booted_without_rtc(NOW);
        let report = Report { server: 2, time: NOW + HOUR * 72, synchronized: false, stepped: false };
        state.reports.insert("https://peer".parse().unwrap(), (report, state.reading));

        assert_eq!(state.advance(state.reading, false), NOW + HOUR * 72);
        assert_eq!(state.own.time, NOW);
        assert_eq!(state.advance(an_hour_later(&state, NOW), true), NOW);
    }
}
