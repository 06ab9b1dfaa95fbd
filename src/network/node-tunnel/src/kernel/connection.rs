//! One packet connection between two nodes. Both ends behave alike, except that only the dialer closes an idle connection.

use std::{
    io,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, split},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    capsule::{self, Capsule},
    send_queue::SendQueue,
};

/// Short enough to keep NAT mappings alive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A peer that sends nothing for this long is considered dead.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(20);
/// The same once the peer has sent [`Capsule::SlowKeepalive`]. An end on a metered link offers that, and the other end accepts by
/// sending it too. A peer of an earlier release never does.
const SLOW_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(40);
const SLOW_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(80);
/// An on-demand connection is closed after this long without packets.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Certificates are checked only in the handshake, so connections are replaced at this age.
const AGE_MAX: Duration = Duration::from_secs(3600);
/// How long a closing connection waits for the peer's last packets.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const QUEUE_BYTES: usize = 256 << 10;

/// The sending half of a connection. It can queue packets before the connection is established.
#[derive(Debug)]
pub struct Connection {
    queue: SendQueue,
    has_traffic: AtomicBool,
    is_metered: bool,
}

/// Whether this end closes the connection after [`IDLE_TIMEOUT`].
#[derive(Debug)]
pub enum WhenIdle {
    Close,
    KeepOpen,
    /// Keeps it open until the token is cancelled.
    CloseAfter(CancellationToken),
}

impl WhenIdle {
    fn closes(&self) -> bool {
        match self {
            Self::Close => true,
            Self::KeepOpen => false,
            Self::CloseAfter(token) => token.is_cancelled(),
        }
    }
}

impl Default for Connection {
    fn default() -> Self {
        Self {
            queue: SendQueue::new(QUEUE_BYTES),
            has_traffic: AtomicBool::new(false),
            is_metered: api_client::metered::is_enabled(),
        }
    }
}

impl Connection {
    pub fn send(&self, capsule: Capsule<'_>) {
        self.has_traffic.store(true, Ordering::Relaxed);
        self.queue.push(capsule);
    }

    /// Discards the queued packets, and returns whether any were sent since the last call.
    pub fn discard(&self) -> bool {
        self.queue.clear();
        self.has_traffic.swap(false, Ordering::Relaxed)
    }

    /// Starts a graceful close, in which both ends still deliver the packets that they have queued.
    pub fn close(&self) {
        self.queue.close();
    }

    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Exchanges capsules over `stream` until the connection closes or fails.
    pub async fn run(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        when_idle: WhenIdle,
        mut receive: impl FnMut(Capsule<'_>),
    ) -> io::Result<()> {
        let (reader, writer) = split(stream);
        let is_alive = AtomicBool::new(false);
        let is_slow = AtomicBool::new(false);
        let read = async {
            let receive = |capsule: Capsule<'_>| {
                is_alive.store(true, Ordering::Relaxed);
                match capsule {
                    Capsule::Keepalive => {}
                    Capsule::SlowKeepalive => is_slow.store(true, Ordering::Relaxed),
                    Capsule::Datagram(_) | Capsule::Callback(_) => self.has_traffic.store(true, Ordering::Relaxed),
                }
                receive(capsule);
            };
            capsule::read_all(reader, receive).await?;
            self.close();
            Ok(())
        };
        let mut transfer = pin!(async { tokio::try_join!(read, self.queue.write_all(writer)).map(drop) });

        tokio::select! {
            result = &mut transfer => return result,
            result = self.monitor(&is_alive, &is_slow, when_idle) => result?,
        }
        self.close();
        timeout(CLOSE_TIMEOUT, transfer).await?
    }

    /// Sends keepalives. Returns when the connection should be closed, and fails if the peer is dead.
    async fn monitor(&self, is_alive: &AtomicBool, is_slow: &AtomicBool, when_idle: WhenIdle) -> io::Result<()> {
        let [mut age, mut idle, mut silence, mut keepalive_due] = [Duration::ZERO; 4];
        let advance = |elapsed: Duration, reset: &AtomicBool| {
            if reset.swap(false, Ordering::Relaxed) { Duration::ZERO } else { elapsed + KEEPALIVE_INTERVAL }
        };

        while age < AGE_MAX && !self.is_closed() && (idle < IDLE_TIMEOUT || !when_idle.closes()) {
            if age >= keepalive_due {
                let is_slow = is_slow.load(Ordering::Relaxed);
                self.queue.push(if is_slow || self.is_metered { Capsule::SlowKeepalive } else { Capsule::Keepalive });
                keepalive_due = age + if is_slow { SLOW_KEEPALIVE_INTERVAL } else { KEEPALIVE_INTERVAL };
            }
            sleep(KEEPALIVE_INTERVAL).await;

            age += KEEPALIVE_INTERVAL;
            idle = advance(idle, &self.has_traffic);
            silence = advance(silence, is_alive);
            let limit = if is_slow.load(Ordering::Relaxed) { SLOW_DEAD_PEER_TIMEOUT } else { DEAD_PEER_TIMEOUT };
            if silence >= limit {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the peer stopped sending keepalives"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::duplex, time::Instant};

    use super::*;

    /// Runs both ends of a connection until it closes gracefully. Returns its lifetime and the packets that the acceptor received.
    async fn run_pair(dialer: &Connection, when_idle: WhenIdle) -> (Duration, usize) {
        let (near, far) = duplex(64);
        let acceptor = Connection::default();
        let started = Instant::now();
        let mut packets = 0;

        let accept =
            acceptor.run(far, WhenIdle::KeepOpen, |capsule| packets += usize::from(capsule != Capsule::Keepalive));
        tokio::try_join!(dialer.run(near, when_idle, |_| ()), accept).expect("a graceful close");
        (started.elapsed(), packets)
    }

    #[tokio::test(start_paused = true)]
    async fn on_demand_connection_closes_when_idle() {
        assert_eq!(run_pair(&Connection::default(), WhenIdle::Close).await, (IDLE_TIMEOUT, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn traffic_postpones_the_idle_timeout() {
        let connection = Connection::default();
        let send = async {
            sleep(Duration::from_secs(95)).await;
            connection.send(Capsule::Datagram(b"packet"));
        };

        let (result, ()) = tokio::join!(run_pair(&connection, WhenIdle::Close), send);

        assert_eq!(result, (Duration::from_secs(100) + IDLE_TIMEOUT, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn persistent_connection_closes_at_its_maximum_age() {
        assert_eq!(run_pair(&Connection::default(), WhenIdle::KeepOpen).await, (AGE_MAX, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn closing_delivers_queued_packets() {
        let connection = Connection::default();
        (0..100).for_each(|_| connection.send(Capsule::Datagram(&[0; 1400])));
        connection.close();

        assert_eq!(run_pair(&connection, WhenIdle::Close).await, (Duration::ZERO, 100));
    }

    #[tokio::test(start_paused = true)]
    async fn both_ends_send_fewer_keepalives_if_one_is_metered() {
        let (near, far) = duplex(64);
        let metered = Connection { is_metered: true, ..Connection::default() };
        let other = Connection::default();
        let [mut sent, mut received] = [0_u64; 2];

        tokio::try_join!(
            metered.run(near, WhenIdle::KeepOpen, |_| received += 1),
            other.run(far, WhenIdle::KeepOpen, |_| sent += 1),
        )
        .expect("a graceful close");

        let slow = AGE_MAX.as_secs() / SLOW_KEEPALIVE_INTERVAL.as_secs();
        assert!([sent, received].iter().all(|count| (slow..slow + 4).contains(count)), "{sent} and {received}");
    }

    #[tokio::test(start_paused = true)]
    async fn metered_end_keeps_the_usual_interval_until_the_peer_accepts() {
        let (near, far) = duplex(64);
        let metered = Connection { is_metered: true, ..Connection::default() };
        let mut offers = 0;

        let count = capsule::read_all(far, |capsule| offers += usize::from(capsule == Capsule::SlowKeepalive));
        let (ran, _) = tokio::join!(metered.run(near, WhenIdle::KeepOpen, |_| ()), count);

        assert_eq!((ran.expect_err("a dead peer").kind(), offers), (io::ErrorKind::TimedOut, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_peer_is_detected() {
        let (near, _far) = duplex(64);
        let started = Instant::now();

        let error = Connection::default().run(near, WhenIdle::KeepOpen, |_| ()).await.expect_err("a dead peer");

        assert_eq!((error.kind(), started.elapsed()), (io::ErrorKind::TimedOut, DEAD_PEER_TIMEOUT));
    }
}
