//! `coracle dead-letters`: manages the messages whose handler has failed.
//!
//! Letters outlive their workload, which can be of any kind, so the subcommands need only its name.

mod reassign;
mod report;
mod retry;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use clap::{Args, Subcommand};
use cli_base::{
    output::{Output, print_hint, print_line},
    values,
};
use component_base::errors::printable;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use guest_data_client::{
    dead_letters::{DeadLetters, LetterKey},
    keyvalue,
};
use keyvalue_proto::BATCH_OPERATIONS_MAX;
use rollout::{app::App, guest_api::key_value_client};
use tokio::time::timeout;

use crate::{
    ClientError,
    apps::{Scope, Target},
    prompt::confirm,
};

/// One batch fills while another is in flight.
const CONCURRENCY: usize = 2 * BATCH_OPERATIONS_MAX;
/// A count is a detail of another report, which must not wait long for a store that is down.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// Subcommands of `coracle dead-letters`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Command {
    /// List dead letters, oldest first
    List {
        /// Name of the app. Defaults to all apps of the namespace
        #[arg(value_parser = values::name)]
        app: Option<String>,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        scope: Scope,
    },
    /// Show a dead letter's topic, error and payload
    #[command(allow_missing_positional = true)]
    Show {
        #[command(flatten)]
        target: Target,
        /// ID of the dead letter
        id: String,
        /// Print only the payload. A pipe or a file gets the exact bytes
        #[arg(long, conflicts_with = "output")]
        payload: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Retry dead letters now, also stopped ones, and wait for their delivery. Exits with status 1 if any remain
    Retry {
        /// How long to wait for the next delivery
        #[arg(long, default_value_t = 15, value_name = "SECONDS")]
        timeout: u32,
        /// Move them to this Pod first, if their own replica or container no longer exists
        #[arg(long, value_name = "POD")]
        pod: Option<String>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Delete dead letters without delivering them
    Purge {
        /// Delete without confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        selection: Selection,
    },
}

/// Arguments that select dead letters of an app.
#[derive(Debug, Args)]
pub struct Selection {
    #[command(flatten)]
    target: Target,
    /// IDs of dead letters. Defaults to all of the app's
    #[arg(value_name = "ID")]
    ids: Vec<String>,
}

/// A failure of `coracle dead-letters`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum DeadLetterError {
    #[error("failed to access dead letters: {0}")]
    Store(keyvalue::Error),
    #[error("{app} has no dead letter {id:?}; it may have been delivered or purged")]
    NotFound { app: String, id: String },
    #[error("{app} has no active Pod {pod:?}")]
    NotAReplica { app: String, pod: String },
    #[error("failed to move dead letters to {pod}: it has several containers, and none is named {container:?}")]
    NoContainer { pod: String, container: String },
    #[error("nothing was changed; pass --yes to purge without a prompt")]
    NotConfirmed,
    #[error("failed to deliver {remaining} of {selected} dead letters: {cause}")]
    Undelivered { remaining: usize, selected: usize, cause: String },
}

impl From<keyvalue::Error> for ClientError {
    fn from(error: keyvalue::Error) -> Self {
        DeadLetterError::Store(error).into()
    }
}

/// The dead letters that a [`Selection`] matched.
struct Selected {
    client: kube::Client,
    store: DeadLetters,
    namespace: String,
    app: String,
    keys: Vec<LetterKey>,
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::List { app, output, scope } => {
                let namespace = match &app {
                    Some(app) => scope.resolve(Some(app), None).await?.0,
                    None => scope.namespace(),
                };
                report::list(&open(scope.cluster.client()?, &namespace), &namespace, app.as_deref(), output).await
            }
            Self::Show { target, id, payload, output } => {
                let (namespace, app) = target.resolve().await?;
                let store = open(target.scope.cluster.client()?, &namespace);
                report::show(&store, &app, &id, (!payload).then_some(output)).await
            }
            Self::Retry { timeout, pod, selection } => {
                let mut selected = selection.resolve().await?;
                if let Some(pod) = pod {
                    selected.keys = reassign::reassign(&selected, &pod).await?;
                }
                retry::retry(&selected, Duration::from_secs(timeout.into())).await
            }
            Self::Purge { yes, selection } => selection.purge(yes).await,
        }
    }
}

impl Selection {
    /// Fails if an ID or the app is unknown, so that a typo changes nothing and does not look like success.
    async fn resolve(&self) -> Result<Selected, ClientError> {
        let (namespace, app) = self.target.resolve().await?;
        let client = self.target.scope.cluster.client()?;
        let store = open(client.clone(), &namespace);
        let mut keys = store.list(Some(&app)).await?;
        if keys.is_empty() && retry::replicas(&client, &namespace, &app).await?.is_empty() {
            App::get(&client, &namespace, &app).await?;
        }

        if !self.ids.is_empty() {
            let mut missing: BTreeSet<&str> = self.ids.iter().map(String::as_str).collect();
            keys.retain(|key| missing.remove(key.id.as_str()));
            if let Some(id) = missing.pop_first() {
                return Err(DeadLetterError::NotFound { app, id: id.to_owned() }.into());
            }
        }
        Ok(Selected { client, store, namespace, app, keys })
    }

    async fn purge(&self, is_confirmed: bool) -> Result<(), ClientError> {
        let Selected { store, app, keys, .. } = self.resolve().await?;
        let count = describe_count(keys.len());
        if !is_confirmed && !keys.is_empty() && !confirm(&format!("Delete {count} of {app}?")) {
            return Err(DeadLetterError::NotConfirmed.into());
        }

        concurrently(&keys, |key| store.remove(key)).try_collect::<()>().await?;
        if self.ids.is_empty() {
            store.purge_chunks(&app).await?;
        }
        print_line(&format!("purged {count}"));
        Ok(())
    }
}

/// Counts the dead letters of a workload. It only reads, and returns within [`COUNT_TIMEOUT`].
pub(crate) async fn count(client: kube::Client, namespace: &str, workload: &str) -> Result<usize, keyvalue::Error> {
    let store = open(client, namespace);
    let Ok(keys) = timeout(COUNT_TIMEOUT, store.list(Some(workload))).await else {
        return Err(keyvalue::Error::Unavailable(format!("no result within {} s", COUNT_TIMEOUT.as_secs())));
    };
    Ok(keys?.len())
}

/// Returns a phrase such as `2 dead letters`, unless there are none. A failure is only a warning.
pub(crate) async fn summary(client: &kube::Client, namespace: &str, workload: &str) -> Option<String> {
    match count(client.clone(), namespace, workload).await {
        // Only administrators have access, and other users would get a warning for every app.
        Ok(0) | Err(keyvalue::Error::Rejected(_)) => None,
        Ok(count) => Some(describe_count(count)),
        Err(error) => {
            print_hint(&printable(&format!("warning: failed to count dead letters: {error}")));
            None
        }
    }
}

fn open(client: kube::Client, namespace: &str) -> DeadLetters {
    DeadLetters(Arc::new(key_value_client(client, namespace)))
}

/// Yields the result of `call` for each key, in order. The store's client batches concurrent calls.
fn concurrently<'a, F: Future>(
    keys: &'a [LetterKey],
    call: impl FnMut(&'a LetterKey) -> F,
) -> impl Stream<Item = F::Output> {
    stream::iter(keys).map(call).buffered(CONCURRENCY)
}

fn describe_count(count: usize) -> String {
    format!("{count} dead letter{}", if count == 1 { "" } else { "s" })
}
