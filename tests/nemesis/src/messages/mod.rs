//! Numbered QoS 1 messages, which go through Mosquitto to apps that store them in replicated SQLite.
//!
//! Four Deployments run the sensor tutorial's handler with default settings: one and three replicas, each on a plain
//! and on a shared topic. At the end, every message that the broker has accepted must be stored, and the memory of the
//! agents' runtimes must not have grown.
//!
//! Each app gets two messages a second. Once, in the second half, two servers lose power for a sixth of the run, or at most ten minutes.
//! The final wait for the messages fails after seven minutes without progress.

mod apps;
mod broker;
mod check;
mod disruption;
mod memory;
mod publisher;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use http::Method;
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::json;
use tokio::{
    sync::{Mutex, watch},
    task::AbortHandle,
    time::sleep,
};

use self::{
    apps::{ALLOW_INSERTS, App, DEPLOYMENTS, IMAGE, NAMESPACE, SCHEMA, set_unschedulable},
    broker::Broker,
    check::{Published, Tally},
    disruption::Disruption,
    publisher::History,
};
use crate::{
    cluster::{Cluster, Host, STEP_TIMEOUT},
    liveness::eventually,
    run::print_line,
};

/// The final wait fails after this long without a newly stored message. It exceeds the longest delay between the
/// retries of a dead letter, five minutes.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(7 * 60);
/// Delay between the queries of the final wait.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The broker, the deployed apps and their publisher.
#[derive(Debug)]
pub struct Messages {
    cluster: Arc<Cluster>,
    broker: Mutex<Broker>,
    publisher: AbortHandle,
    history: watch::Receiver<History>,
    /// The memory samples of each agent's runtime.
    memory: Vec<(Host, watch::Receiver<Vec<u64>>)>,
}

impl Messages {
    /// Starts the broker, runs `readings-store.wasm` from `guests`, and starts to publish once all replicas have
    /// subscribed.
    ///
    /// # Errors
    /// Fails if the broker or a Pod does not start, or a request fails.
    pub async fn deploy(cluster: Arc<Cluster>, guests: &Path, mosquitto: &Path) -> Result<Self, String> {
        let broker = Mutex::new(Broker::start(mosquitto, cluster.dir()).await?);
        let guest = guests.join("readings-store.wasm");
        cluster.subcommand(&[0], &["image", "push", &guest.to_string_lossy(), IMAGE]).await?;
        let namespace = json!({"metadata": {"name": NAMESPACE}});
        cluster.request(0, Method::POST, "/api/v1/namespaces", Some(&namespace)).await?;

        for app in App::ALL {
            app.sql(&cluster, SCHEMA).await?;
            cluster.request(0, Method::POST, DEPLOYMENTS, Some(&app.manifest())).await?;
        }
        for app in App::ALL {
            app.roll_out(&cluster, app.replicas).await?;
        }

        let (sender, history) = watch::channel(App::ALL.map(Published::new));
        let publisher = tokio::spawn(publisher::publish(sender)).abort_handle();
        let mut memory = Vec::new();
        for agent in cluster.agents() {
            let (sender, samples) = watch::channel(Vec::new());
            tokio::spawn(memory::sample(cluster.clone(), agent, sender));
            memory.push((agent, samples));
        }
        Ok(Self { cluster, broker, publisher, history, memory })
    }

    /// Restarts the broker, updates the apps, drains a node, scales to zero and makes the handler fail, in a random
    /// order. Other faults may be active.
    ///
    /// # Errors
    /// Fails if a step does not succeed within its deadline.
    pub async fn disrupt(&self, seed: u64) -> Result<(), String> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut disruptions = Disruption::ALL;
        disruptions.shuffle(&mut random);

        for disruption in disruptions {
            self.cluster.annotate_logs(&format!("{disruption:?}"));
            let outcome = disruption.inject(self, &mut random).await;
            self.cluster.annotate_logs(&format!("{disruption:?} ended: {outcome:?}"));
            outcome.map_err(|cause| format!("{disruption:?}: {cause}"))?;
        }
        Ok(())
    }

    /// Waits until all replicas are ready and subscribed. All faults must have healed.
    ///
    /// # Errors
    /// Fails if a deadline passes.
    pub async fn verify_recovery(&self) -> Result<(), String> {
        // A request that timed out during the faults may have taken effect after its disruption ended.
        for node in self.cluster.nodes() {
            set_unschedulable(&self.cluster, &node.to_string(), false).await?;
        }
        self.sql(ALLOW_INSERTS).await?;
        for app in App::ALL {
            app.roll_out(&self.cluster, app.replicas).await?;
        }

        let check = || std::future::ready(self.history.borrow().iter().try_for_each(Published::check_subscribed));
        eventually(STEP_TIMEOUT, check).await
    }

    /// Prints and returns the number of accepted messages that are not stored yet.
    ///
    /// # Errors
    /// Fails if a database cannot be read.
    pub async fn report_backlog(&self) -> Result<usize, String> {
        let backlog: Vec<usize> = self.tallies().await?.iter().map(|tally| tally.missing.len()).collect();
        let counts: Vec<String> = App::ALL.iter().zip(&backlog).map(|(app, count)| format!("{app} {count}")).collect();
        print_line(&format!("messages not stored yet: {}", counts.join(", ")));
        Ok(backlog.iter().sum())
    }

    /// Stops publishing, and waits while the apps make progress. Returns the lines of the summary.
    ///
    /// # Errors
    /// Returns the violations.
    pub async fn finish(&self) -> Result<Vec<String>, Vec<String>> {
        self.publisher.abort();
        self.wait_for_backlog().await.map_err(|cause| vec![cause])?;

        let tallies = self.tallies().await.map_err(|cause| vec![cause])?;
        let mut lines: Vec<String> = tallies.iter().map(Tally::to_string).collect();
        let mut violations: Vec<String> = tallies.iter().flat_map(Tally::violations).collect();
        for (agent, samples) in &self.memory {
            match memory::check(*agent, &samples.borrow()) {
                Ok(line) => lines.push(line),
                Err(violation) => violations.push(violation),
            }
        }

        if violations.is_empty() {
            return Ok(lines);
        }
        print_line(&lines.join("\n"));
        Err(violations)
    }

    /// Waits until the backlog is empty or has stopped shrinking.
    async fn wait_for_backlog(&self) -> Result<(), String> {
        let mut smallest = usize::MAX;
        let mut last_progress = Instant::now();
        while smallest > 0 && last_progress.elapsed() < PROGRESS_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            let backlog = self.report_backlog().await?;
            if backlog < smallest {
                smallest = backlog;
                last_progress = Instant::now();
            }
        }
        Ok(())
    }

    async fn tallies(&self) -> Result<Vec<Tally>, String> {
        let mut tallies = Vec::new();
        for (index, app) in App::ALL.into_iter().enumerate() {
            // The history is read second, so that it includes every stored message.
            let stored = app.stored(&self.cluster).await?;
            tallies.push(self.history.borrow()[index].tally(&stored));
        }
        Ok(tallies)
    }

    async fn sql(&self, statement: &str) -> Result<(), String> {
        for app in App::ALL {
            app.sql(&self.cluster, statement).await?;
        }
        Ok(())
    }
}
