//! Keeps the restrictions that depend on Traefik's priorities.
//!
//! Traefik sends a request to the matching route with the highest priority, and Coracle to the most specific one. Priorities
//! never change a request's backend here. They only reject the requests that Traefik would send to a restricted route.

use super::{Candidate, Entry, Origin, PathRank};
use crate::translate::{Problem, Translation};

impl Entry {
    /// The routes must be sorted.
    pub(super) fn enforce_traefik_priorities(&mut self, output: &mut Translation) {
        let is_relevant = |candidate: &Candidate| candidate.protection.is_for_traefik && candidate.restricts();
        let relevant: Vec<_> = self.routes.iter().filter(|(_, candidate)| is_relevant(candidate)).cloned().collect();
        for (origin, restricted) in relevant {
            self.enforce_priority(origin, &restricted, output);
        }
    }

    fn enforce_priority(&mut self, origin: Origin, restricted: &Candidate, output: &mut Translation) {
        for position in 0..self.routes.len() {
            let (other_origin, other) = self.routes[position].clone();
            if other.source == restricted.source && other.match_json == restricted.match_json {
                return;
            }
            let priorities = other.protection.traefik_priority.zip(restricted.protection.traefik_priority);
            if priorities.is_none_or(|(other, own)| other >= own) || !other.bypasses(restricted) {
                continue;
            }

            // A longer path of the same host is either within the restricted one, or disjoint from it.
            let is_nested = other.rank == PathRank::Exact || other_origin.distance == origin.distance;
            match other.literal_path().filter(|_| is_nested) {
                Some(path) if restricted.matches_path(path) => self.routes[position].1 = other.forbidden(),
                // The overlap is unknown, so the restricted match moves up. That would also close a route that still serves clients.
                None if !is_nested || !restricted.forwards() => {
                    self.routes.insert(position, (other_origin, restricted.forbidden()));
                    return report(&other, restricted, output);
                }
                _ => continue,
            }
            report(&other, restricted, output);
        }
    }
}

fn report(other: &Candidate, restricted: &Candidate, output: &mut Translation) {
    let cause = format!("{} restricts access to them and has a higher priority in Traefik", restricted.source);
    output.warn(&other.source, Problem::restriction(&cause));
}
