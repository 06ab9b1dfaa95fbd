//! Reports the problems of the latest reconciliation, and clears earlier ones.

use std::collections::BTreeMap;

use cluster_network::{Problem, ProblemKind, Problems};

#[derive(Debug)]
pub struct Reporter {
    problems: Problems,
    reported: BTreeMap<String, Problem>,
}

impl Reporter {
    pub fn new(problems: Problems) -> Self {
        Self { problems, reported: BTreeMap::new() }
    }

    pub fn replace(&mut self, current: impl IntoIterator<Item = Problem>) {
        let current: BTreeMap<_, _> =
            current.into_iter().map(|problem| (format!("node-network/{}", problem.message), problem)).collect();

        current.iter().for_each(|(key, problem)| self.problems.set(key, problem.clone()));
        self.reported.keys().filter(|key| !current.contains_key(*key)).for_each(|key| self.problems.clear(key));
        self.reported = current;
    }
}

pub fn degraded(reason: &'static str, message: String) -> Problem {
    Problem { kind: ProblemKind::NetworkDegraded, reason, message, object: None }
}
