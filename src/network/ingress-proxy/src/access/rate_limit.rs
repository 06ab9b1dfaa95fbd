//! Limits on the rate and the concurrency of each client's requests.
//!
//! Rates use the generic cell rate algorithm, which is equivalent to nginx's `limit_req` with `nodelay`.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Weak},
    time::Duration,
};

use ingress_config::RateLimit;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::proxy::ProxyError;

/// The number of clients that an eviction leaves in a zone, in addition to those with requests in flight. A zone holds at most
/// twice as many as it left.
const MAX_RETAINED_CLIENTS: usize = 8 * 1024;
const MIN_EVICTION_THRESHOLD: usize = 64;
/// An IPv6 host can usually choose any address in a /64.
const IPV6_NETWORK_MASK: u128 = u128::MAX << 64;

/// The zones by name. A virtual host is compiled while its previous version exists, so their counters survive updates.
#[derive(Default)]
pub struct Zones(Mutex<HashMap<String, Weak<Zone>>>);

impl Zones {
    pub fn limiter(&self, config: &RateLimit) -> Limiter {
        let mut zones = self.0.lock();
        let zone = zones.get(&config.zone).and_then(Weak::upgrade).unwrap_or_else(|| {
            let zone = Arc::new(Zone { epoch: Instant::now(), clients: Mutex::default() });
            zones.retain(|_, zone| zone.strong_count() > 0);
            zones.insert(config.zone.clone(), Arc::downgrade(&zone));
            zone
        });
        Limiter { config: config.clone(), zone }
    }
}

pub struct Limiter {
    config: RateLimit,
    zone: Arc<Zone>,
}

impl PartialEq for Limiter {
    fn eq(&self, other: &Self) -> bool {
        self.config == other.config
    }
}

impl Limiter {
    /// Counts a request, unless it is rejected. Returns a permit if concurrency is limited.
    pub fn acquire(&self, ip: IpAddr) -> Result<Option<Permit>, ProxyError> {
        self.acquire_at(ip, self.zone.epoch.elapsed())
    }

    fn acquire_at(&self, ip: IpAddr, now: Duration) -> Result<Option<Permit>, ProxyError> {
        let RateLimit { per_second, per_minute, burst_multiplier, concurrent, ref exempt, .. } = self.config;
        if exempt.iter().any(|range| range.contains(ip)) {
            return Ok(None);
        }
        let key = match ip.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & IPV6_NETWORK_MASK).into(),
            ip => ip,
        };

        let mut clients = self.zone.clients.lock();
        let usage = clients.usage(key, now);
        let mut drained_at = usage.drained_at;
        let rates = [(per_second, Duration::from_secs(1)), (per_minute, Duration::from_secs(60))];
        for (drained_at, (rate, period)) in drained_at.iter_mut().zip(rates) {
            let Some(interval) = rate.and_then(|rate| period.checked_div(rate)) else { continue };
            if drained_at.saturating_sub(now) > period * burst_multiplier {
                return Err(ProxyError::RateLimited);
            }
            *drained_at = now.max(*drained_at) + interval;
        }
        if concurrent.is_some_and(|limit| usage.in_flight >= limit) {
            return Err(ProxyError::RateLimited);
        }

        usage.drained_at = drained_at;
        Ok(concurrent.map(|_| {
            usage.in_flight += 1;
            Permit { zone: self.zone.clone(), key }
        }))
    }
}

/// A request in flight, until it is dropped.
pub struct Permit {
    zone: Arc<Zone>,
    key: IpAddr,
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(usage) = self.zone.clients.lock().usage.get_mut(&self.key) {
            usage.in_flight -= 1;
        }
    }
}

struct Zone {
    /// All times are measured from here.
    epoch: Instant,
    clients: Mutex<Clients>,
}

#[derive(Default)]
struct Clients {
    usage: HashMap<IpAddr, Usage>,
    eviction_threshold: usize,
}

#[derive(Default)]
struct Usage {
    /// When the buckets per second and per minute are empty again.
    drained_at: [Duration; 2],
    in_flight: u32,
}

impl Usage {
    fn idle_at(&self) -> Duration {
        self.drained_at[0].max(self.drained_at[1])
    }
}

impl Clients {
    fn usage(&mut self, key: IpAddr, now: Duration) -> &mut Usage {
        if self.usage.len() >= self.eviction_threshold {
            self.evict(now);
        }
        self.usage.entry(key).or_default()
    }

    /// Evicts the idle clients. If too many remain, it also evicts those that are furthest from their limit, so a flood of new
    /// addresses neither resets a throttled client nor locks others out.
    fn evict(&mut self, now: Duration) {
        let mut cutoff = now;
        if self.usage.len() > MAX_RETAINED_CLIENTS {
            let mut times: Vec<_> = self.usage.values().map(Usage::idle_at).collect();
            let (_, time, _) = times.select_nth_unstable(self.usage.len() - MAX_RETAINED_CLIENTS - 1);
            cutoff = cutoff.max(*time);
        }

        self.usage.retain(|_, usage| usage.in_flight > 0 || usage.idle_at() > cutoff);
        self.eviction_threshold = MIN_EVICTION_THRESHOLD.max(2 * self.usage.len());
        self.usage.shrink_to(self.eviction_threshold);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    fn per_minute(rate: u32, burst_multiplier: u32) -> Limiter {
        Zones::default().limiter(&RateLimit { per_minute: Some(rate), burst_multiplier, ..RateLimit::default() })
    }

    #[test]
    fn ipv6_clients_are_limited_by_network() {
        let limiter = per_minute(1, 0);
        let admits = |ip: &str| limiter.acquire_at(ip.parse().expect(ip), Duration::ZERO).is_ok();

        assert_eq!(["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(admits), [true, false, true]);
        assert_eq!(["::ffff:192.0.2.1", "192.0.2.1", "::ffff:192.0.2.2"].map(admits), [true, false, true]);
    }

    #[test]
    fn flood_of_addresses_is_bounded_and_does_not_reset_a_throttled_client() {
        let limiter = per_minute(1, 2);
        let throttled = IpAddr::from([192, 0, 2, 1]);
        while limiter.acquire_at(throttled, Duration::ZERO).is_ok() {}

        for number in 0..3 * MAX_RETAINED_CLIENTS as u32 {
            assert!(limiter.acquire_at(number.to_be_bytes().into(), Duration::from_micros(number.into())).is_ok());
            assert!(limiter.zone.clients.lock().usage.len() <= 2 * MAX_RETAINED_CLIENTS);
        }

        assert!(limiter.acquire_at(throttled, Duration::from_secs(1)).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The model counts in sixtieths of a request, of which `rate` leak per second.
        #[test]
        fn limiter_agrees_with_a_leaky_bucket(rate in 1..=6_u32, multiplier in 0..3_u32, pauses in vec(0..20_u32, 100)) {
            let limiter = per_minute(rate, multiplier);
            let mut now = Duration::ZERO;
            let mut level = 0_u32;

            for pause in pauses {
                now += Duration::from_secs(pause.into());
                level = level.saturating_sub(pause * rate);
                let is_admitted = level <= 60 * rate * multiplier;
                level += if is_admitted { 60 } else { 0 };

                prop_assert_eq!(limiter.acquire_at([192, 0, 2, 1].into(), now).is_ok(), is_admitted);
            }
        }
    }
}
