//! Packet loss and latency between machines. Each fault adds its own rules and removes them when it ends.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::switch::Port;

/// The impairment of a link in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Link {
    /// The probability that a frame is lost.
    pub loss: f64,
    /// The mean added latency.
    pub delay: Duration,
    /// The maximum deviation from `delay`, in either direction.
    pub jitter: Duration,
}

impl Link {
    /// A link that drops every frame.
    pub const CUT: Self = Self { loss: 1.0, delay: Duration::ZERO, jitter: Duration::ZERO };

    /// The combined effect of two impairments in series.
    fn then(self, other: Self) -> Self {
        Self {
            loss: 1.0 - (1.0 - self.loss) * (1.0 - other.loss),
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
        }
    }
}

/// An impairment of the links from one set of machines to another.
#[derive(Debug, Clone)]
struct Rule {
    id: u64,
    from: BTreeSet<Port>,
    to: BTreeSet<Port>,
    link: Link,
}

/// The active rules, shared with the switch.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    rules: Arc<RwLock<Vec<Rule>>>,
    next: Arc<AtomicU64>,
}

impl Rules {
    /// Impairs the links from `from` to `to` until the returned guard is dropped.
    #[must_use]
    pub fn impair(&self, from: &[Port], to: &[Port], link: Link) -> Impairment {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let rule = Rule { id, from: from.iter().copied().collect(), to: to.iter().copied().collect(), link };
        self.rules.write().unwrap_or_else(PoisonError::into_inner).push(rule);
        Impairment { rules: self.clone(), id }
    }

    /// Like [`Self::impair`], in both directions.
    #[must_use]
    pub fn impair_both(&self, some: &[Port], others: &[Port], link: Link) -> [Impairment; 2] {
        [self.impair(some, others, link), self.impair(others, some, link)]
    }

    /// The combined impairment of the link from one machine to another.
    pub fn between(&self, from: Port, to: Port) -> Link {
        let rules = self.rules.read().unwrap_or_else(PoisonError::into_inner);
        let matching = rules.iter().filter(|rule| rule.from.contains(&from) && rule.to.contains(&to));
        matching.fold(Link::default(), |link, rule| link.then(rule.link))
    }
}

/// Removes its rule when dropped.
#[derive(Debug)]
pub struct Impairment {
    rules: Rules,
    id: u64,
}

impl Drop for Impairment {
    fn drop(&mut self) {
        self.rules.rules.write().unwrap_or_else(PoisonError::into_inner).retain(|rule| rule.id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_impairments_combine_and_end_independently() {
        let rules = Rules::default();
        let half = Link { loss: 0.5, ..Link::default() };
        let late = Link { delay: Duration::from_millis(75), ..Link::default() };
        let first = rules.impair(&[1], &[2, 3], half);
        let second = rules.impair_both(&[1], &[2], half.then(late));
        assert!((rules.between(1, 2).loss - 0.75).abs() < 1e-9);
        assert_eq!(rules.between(1, 2).delay, Duration::from_millis(75));
        assert!((rules.between(2, 1).loss - 0.5).abs() < 1e-9, "only the second rule applies in reverse");

        drop(first);
        assert_eq!(rules.between(1, 3), Link::default());
        assert!((rules.between(1, 2).loss - 0.5).abs() < 1e-9);
        drop(second);
        assert_eq!(rules.between(2, 1), Link::default());
    }
}
