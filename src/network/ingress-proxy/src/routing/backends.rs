//! The forwarding settings of a route, and the weighted choice among its backends.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use http::HeaderMap;
use ingress_config::{InvalidRoute, Retry, ServiceBackend};

use super::{Compiler, filters::HeaderModifier};
use crate::{
    Limits,
    upstream::{Affinity, Session, Upstream},
};

/// 2^64 divided by the golden ratio. Its multiples are spread evenly over `u64`, so even a few requests follow the weights.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

pub struct Forwarding {
    pub timeouts: Timeouts,
    pub mirrors: Vec<Mirror>,
    pub retry: Option<Box<Retry>>,
    affinity: Option<Box<Affinity>>,
    /// Only those with a positive weight.
    backends: Vec<Backend>,
    sequence: Sequence,
}

pub struct Backend {
    /// The sum of the weights up to and including this backend.
    cumulative_weight: u64,
    /// `None` for an invalid reference.
    pub upstream: Option<Arc<Upstream>>,
    pub(super) request_headers: HeaderModifier,
    pub(super) response_headers: HeaderModifier,
}

pub struct Mirror {
    pub upstream: Arc<Upstream>,
    numerator: u64,
    denominator: u64,
    sequence: Sequence,
}

#[derive(Clone, Copy)]
pub struct Timeouts {
    pub request: Option<Duration>,
    pub attempt: Option<Duration>,
    /// Replaces the proxy's default. Zero disables it.
    connect: Option<Duration>,
    /// Like `connect`.
    stall: Option<Duration>,
}

/// A low-discrepancy sequence, which needs no random numbers.
#[derive(Default)]
struct Sequence(AtomicU64);

impl Forwarding {
    /// Compiles a route that has been validated.
    pub fn compile(config: &ingress_config::Route, compiler: &mut Compiler<'_>) -> Result<Self, InvalidRoute> {
        Self::new(config, compiler.upstream)
    }

    fn new(
        config: &ingress_config::Route,
        upstream: &mut dyn FnMut(&ServiceBackend) -> Arc<Upstream>,
    ) -> Result<Self, InvalidRoute> {
        let mut backends = Vec::new();
        let mut cumulative_weight = 0;
        for backend in config.backends.iter().filter(|backend| backend.weight > 0) {
            cumulative_weight += u64::from(backend.weight);
            backends.push(Backend {
                cumulative_weight,
                upstream: backend.service.as_ref().map(&mut *upstream),
                request_headers: HeaderModifier::compile(&backend.request_headers)?,
                response_headers: HeaderModifier::compile(&backend.response_headers)?,
            });
        }

        let mirrors = config.mirrors.iter().map(|mirror| Mirror {
            upstream: upstream(&mirror.service),
            numerator: mirror.numerator.into(),
            denominator: mirror.denominator.into(),
            sequence: Sequence::default(),
        });
        let services = backends.iter().map(|backend| backend.upstream.as_ref().map(|upstream| &upstream.service));
        Ok(Self {
            timeouts: Timeouts::compile(&config.timeouts),
            mirrors: mirrors.collect(),
            retry: config.retry.clone().map(Box::new),
            affinity: config.affinity.as_ref().map(|cookie| Box::new(Affinity::new(cookie, services))),
            backends,
            sequence: Sequence::default(),
        })
    }

    /// Picks a backend by weight.
    pub fn pick_backend(&self) -> Option<&Backend> {
        self.backends.get(self.pick_index()?)
    }

    /// Picks the backend that the request's affinity cookie names, or else one by weight.
    pub fn pick_for_request(&self, headers: &HeaderMap) -> Option<(&Backend, Option<Box<Session<'_>>>)> {
        let Some(affinity) = &self.affinity else { return Some((self.pick_backend()?, None)) };
        let session = affinity.session(headers, || self.pick_index())?;
        Some((self.backends.get(session.backend)?, Some(Box::new(session))))
    }

    fn pick_index(&self) -> Option<usize> {
        let [_, .., last] = &self.backends[..] else { return self.backends.first().map(|_| 0) };
        let point = self.sequence.next_below(last.cumulative_weight);
        self.backends.iter().position(|backend| point < backend.cumulative_weight)
    }
}

impl Mirror {
    /// Whether the next request is in the mirror's share.
    pub fn samples_next(&self) -> bool {
        self.sequence.next_below(self.denominator) < self.numerator
    }
}

impl Timeouts {
    pub const DEFAULT: Self = Self { request: None, attempt: None, connect: None, stall: None };

    fn compile(config: &ingress_config::Timeouts) -> Self {
        let enabled = |millis: Option<u64>| millis.filter(|millis| *millis > 0).map(Duration::from_millis);
        // A route that sets or disables a timeout for whole requests does not get the default for stalls.
        let is_explicit = config.request_millis.is_some() || config.backend_request_millis.is_some();
        Self {
            request: enabled(config.request_millis),
            attempt: enabled(config.backend_request_millis),
            connect: config.connect_millis.map(Duration::from_millis),
            stall: config.stall_millis.or(is_explicit.then_some(0)).map(Duration::from_millis),
        }
    }

    pub fn connect(&self, limits: &Limits) -> Duration {
        match self.connect {
            None => limits.connect_timeout,
            Some(Duration::ZERO) => Duration::MAX,
            Some(timeout) => timeout,
        }
    }

    /// There is no default for gRPC, because a stream may be silent for any time, and has its own deadline.
    pub fn stall(&self, limits: &Limits, is_grpc: bool) -> Option<Duration> {
        self.stall.or((!is_grpc).then_some(limits.stall_timeout)).filter(|timeout| !timeout.is_zero())
    }
}

impl Sequence {
    fn next_below(&self, limit: u64) -> u64 {
        let fraction = self.0.fetch_add(1, Ordering::Relaxed).wrapping_mul(GOLDEN_RATIO);
        ((u128::from(fraction) * u128::from(limit)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn backends_get_requests_in_proportion_to_their_weights(weights in vec(prop_oneof![0..10_u32, Just(u32::MAX)], 1..6)) {
            let backends = weights.iter().map(|weight| ingress_config::Backend::new(*weight, None)).collect();
            let route = ingress_config::Route { backends, ..Default::default() };
            let forwarding = Forwarding::new(&route, &mut |_| unreachable!("no Service")).expect("valid");

            let picked: Vec<_> = (0..500).filter_map(|_| forwarding.pick_index()).collect();

            let total: f64 = weights.iter().copied().map(f64::from).sum();
            let positive: Vec<_> = weights.into_iter().filter(|weight| *weight > 0).collect();
            prop_assert_eq!(forwarding.backends.len(), positive.len());
            for (index, weight) in positive.into_iter().enumerate() {
                let count = picked.iter().filter(|picked| **picked == index).count() as f64;
                prop_assert!((count - 500.0 * f64::from(weight) / total).abs() <= 5.0, "backend {} got {}", index, count);
            }
        }

        #[test]
        fn any_hundred_requests_follow_the_share(start: u64, percent in 0..=100_u64) {
            let sequence = Sequence(start.into());

            let sampled = (0..100).filter(|_| sequence.next_below(100) < percent).count() as u64;

            prop_assert!(sampled.abs_diff(percent) <= 3);
        }
    }
}
