//! Chooses the time from the servers' clocks.

use jiff::{SignedDuration, Timestamp};

/// How far one unsynchronized server can move the others. Certificates are renewed with over 100 days left, so this
/// expires none of them.
const LEAD_MAX: SignedDuration = SignedDuration::from_hours(90 * 24);
/// A server that has stepped less far ahead can still connect to the others. They do not follow it, because that would
/// expire tokens everywhere, and the step may be undone.
const STEP_LEAD_MIN: SignedDuration = SignedDuration::from_hours(12);

/// A server's clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source {
    pub time: Timestamp,
    pub is_synchronized: bool,
    /// Whether the clock has been set since the process started.
    pub has_stepped: bool,
}

/// Returns the time for a host whose own clock, at `own`, is not synchronized. `servers` includes that host if it is one.
pub(super) fn estimate(own: Timestamp, servers: &[Source]) -> Timestamp {
    if let Some(synchronized) = servers.iter().filter(|server| server.is_synchronized).map(|server| server.time).min() {
        return synchronized;
    }

    let mut times: Vec<_> = servers.iter().map(|server| server.time).collect();
    times.sort_unstable();
    // A majority of the servers has reached the lower median.
    let base = times.get(times.len().saturating_sub(1) / 2).map_or(own, |median| own.max(*median));

    // After an outage, the only server with an RTC is ahead of all others, and it is right.
    let leading = servers.iter().filter(|server| {
        let lead = server.time.duration_since(base);
        lead <= LEAD_MAX && (!server.has_stepped || lead >= STEP_LEAD_MIN)
    });
    leading.map(|server| server.time).fold(base, Ord::max)
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second(number * 86_400).unwrap()
    }

    fn unsynchronized(days: &[i64]) -> Vec<Source> {
        days.iter().map(|number| Source { time: day(*number), is_synchronized: false, has_stepped: false }).collect()
    }

    #[test]
    fn host_follows_the_majority_and_a_server_that_is_slightly_ahead_of_it() {
        for (own, servers, expected) in [
            (0, &[][..], 0),
            (0, &[5000], 5000),
            (0, &[0, 4997, 5000], 5000),
            (4990, &[4990, 4990, 5000], 5000),
            (5000, &[5000, 6000], 5000),
            (0, &[5000, 5000, 6000], 5000),
            (6000, &[5000, 5000, 6000], 6000),
        ] {
            assert_eq!(estimate(day(own), &unsynchronized(servers)), day(expected), "{own} {servers:?}");
        }
    }

    #[test]
    fn step_of_one_server_moves_the_others_only_if_it_would_disconnect_it() {
        let in_an_hour = day(5000) + SignedDuration::from_hours(1);
        for (time, has_stepped, expected) in
            [(in_an_hour, false, in_an_hour), (in_an_hour, true, day(5000)), (day(5003), true, day(5003))]
        {
            let mut servers = unsynchronized(&[5000, 5000]);
            servers.push(Source { time, is_synchronized: false, has_stepped });
            assert_eq!(estimate(day(5000), &servers), expected);
        }
    }

    #[test]
    fn synchronized_server_overrides_all_others() {
        let mut servers = unsynchronized(&[6000, 6000]);
        servers.push(Source { time: day(5000), is_synchronized: true, has_stepped: false });
        assert_eq!(estimate(day(0), &servers), day(5000));
        assert_eq!(estimate(day(6000), &servers), day(5000));
    }

    #[test]
    fn one_server_moves_the_time_by_a_bounded_amount() {
        let mut random = StdRng::seed_from_u64(1);
        let days: Vec<i64> = (0..400).collect();
        for count in (1..5).cycle().take(2000) {
            let mut servers: Vec<_> = (0..=count).map(|_| *days.choose(&mut random).unwrap()).collect();
            servers[0] *= 3;
            let latest_of_others = day(*servers[1..].iter().max().unwrap());

            let time = estimate(day(servers[1]), &unsynchronized(&servers));
            assert!((day(servers[1])..=latest_of_others + LEAD_MAX).contains(&time), "{servers:?}");
        }
    }
}
