use std::{future::pending, net::Ipv4Addr, pin::pin, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::{
    activity::{DRAIN_TIMEOUT, FIRST_REQUEST_TIMEOUT, IDLE_TIMEOUT},
    *,
};

const HOUR: Duration = Duration::from_secs(3600);

fn admit(limiter: &ConnectionLimiter, host: u8, trust: Trust) -> Connection {
    let connection = limiter.admit(Ipv4Addr::new(192, 0, 2, host).into());
    connection.promote(trust);
    connection
}

fn is_evicted(connection: &Connection) -> bool {
    connection.0.activity.evicted.is_cancelled()
}

/// Returns how long a connection stays open if its client never closes it, or `None` if that exceeds two hours.
async fn lifetime(connection: &Connection, stopping: impl Future<Output = ()>) -> Option<Duration> {
    let (started, http) = (Instant::now(), pin!(pending::<Result<(), ()>>()));
    timeout(2 * HOUR, connection.drive(http, |_| {}, stopping)).await.ok().map(|_| started.elapsed())
}

#[test]
fn flood_evicts_only_the_oldest_anonymous_connections_of_its_source() {
    let limiter = ConnectionLimiter::new(4, 4);
    let trusted = [Trust::User, Trust::Administrator, Trust::Member].map(|trust| admit(&limiter, 1, trust));
    let other_host = admit(&limiter, 2, Trust::Anonymous);

    let flood: Vec<_> = (0..10).map(|_| admit(&limiter, 1, Trust::Anonymous)).collect();
    assert!(!trusted.iter().chain([&other_host]).any(is_evicted));
    assert!(flood[..7].iter().all(is_evicted) && !flood[7..].iter().any(is_evicted));
}

#[test]
fn anonymous_request_does_not_protect_its_connection() {
    let limiter = ConnectionLimiter::new(2, 2);
    let [busy, handshaking] = [(); 2].map(|()| admit(&limiter, 1, Trust::Anonymous));
    let _request = busy.start_request();
    let _newest = admit(&limiter, 1, Trust::Anonymous);
    assert!(is_evicted(&busy) && !is_evicted(&handshaking));
}

#[test]
fn full_user_pool_evicts_idle_connections_first_and_spares_members() {
    let limiter = ConnectionLimiter::new(1, 2);
    let [member, busy, idle] = [Trust::Member, Trust::User, Trust::User].map(|trust| admit(&limiter, 1, trust));
    let _request = busy.start_request();

    let third = admit(&limiter, 1, Trust::User);
    assert!(is_evicted(&idle) && !is_evicted(&busy));

    let _third_request = third.start_request();
    let _fourth = admit(&limiter, 1, Trust::User);
    assert!(is_evicted(&busy) && !is_evicted(&third) && !is_evicted(&member));
}

#[test]
fn closed_connections_free_their_capacity() {
    let limiter = ConnectionLimiter::new(2, 2);
    let open = [Trust::User, Trust::Anonymous].map(|trust| admit(&limiter, 1, trust));
    for trust in [Trust::Anonymous, Trust::User].repeat(5) {
        drop(admit(&limiter, 1, trust));
    }
    assert!(!open.iter().any(is_evicted));
}

#[tokio::test(start_paused = true)]
async fn silent_connection_times_out_according_to_its_trust() {
    let limiter = ConnectionLimiter::new(1, 1);
    for (trust, expected) in [
        (Trust::Anonymous, Some(FIRST_REQUEST_TIMEOUT)),
        (Trust::User, Some(IDLE_TIMEOUT + DRAIN_TIMEOUT)),
        (Trust::Administrator, Some(IDLE_TIMEOUT + DRAIN_TIMEOUT)),
        (Trust::Member, None),
    ] {
        assert_eq!(lifetime(&admit(&limiter, 1, trust), pending()).await, expected, "{trust:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_starts_when_the_last_request_ends() {
    let connection = admit(&ConnectionLimiter::new(1, 1), 1, Trust::User);
    let request = connection.start_request();
    let watch = async {
        sleep(HOUR).await;
        drop(request);
    };
    let (lifetime, ()) = tokio::join!(lifetime(&connection, pending()), watch);
    assert_eq!(lifetime, Some(HOUR + IDLE_TIMEOUT + DRAIN_TIMEOUT));
}

#[tokio::test(start_paused = true)]
async fn request_that_crosses_the_goaway_is_served_to_its_end() {
    let connection = admit(&ConnectionLimiter::new(1, 1), 1, Trust::User);
    let late_request = async {
        sleep(IDLE_TIMEOUT + DRAIN_TIMEOUT / 2).await;
        let _request = connection.start_request();
        sleep(HOUR).await;
    };
    let (lifetime, ()) = tokio::join!(lifetime(&connection, pending()), late_request);
    assert!(lifetime.is_some_and(|lifetime| lifetime > IDLE_TIMEOUT + HOUR), "{lifetime:?}");
}

#[tokio::test(start_paused = true)]
async fn shutdown_closes_a_busy_connection_after_the_drain_timeout() {
    let connection = admit(&ConnectionLimiter::new(1, 1), 1, Trust::Member);
    let _request = connection.start_request();
    assert_eq!(lifetime(&connection, sleep(HOUR)).await, Some(HOUR + DRAIN_TIMEOUT));
}
