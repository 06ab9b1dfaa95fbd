//! `coracle kv`: reads and writes a key-value store of the cluster backend.

mod file;
mod prompt;
mod store;

use std::{collections::BTreeSet, ffi::OsString, path::PathBuf, pin::pin};

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use cli_base::{
    CliError,
    output::{Format, print_bytes, print_hint, print_json, print_line},
};
use component_base::errors::printable;
use futures::TryStreamExt;
use keyvalue_proto::{Action, BATCH_OPERATIONS_MAX};
use pod_annotations::key_value::{DEFAULT_STORE, app_store};
use rollout::app::{App, data::Location, locate};
use serde_json::json;

pub use self::{file::write_batches, store::Store};
use crate::{
    ClientError, RestoreOptions,
    apps::{Scope, has_project_file},
    prompt::confirm,
};

/// Arguments of `coracle kv`.
#[derive(Debug, Args)]
#[command(mut_args = |option: clap::Arg| option.global(true))]
pub struct Kv {
    /// Name of the store. Beside a coracle.toml, it selects the store that the app opens by that name, and elsewhere the namespace's.
    /// APP/NAME selects an app's own store
    #[arg(long, value_name = "NAME", default_value = DEFAULT_STORE, value_parser = NonEmptyStringValueParser::new())]
    store: String,
    /// Use the namespace's store also beside a coracle.toml
    #[arg(long)]
    shared: bool,
    /// Environment of coracle.toml that selects the app and its namespace
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    scope: Scope,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Operation(Operation),
    /// Replace all entries with those that a snapshot has for the store. Nothing else in the cluster changes
    Restore(RestoreOptions),
}

#[derive(Debug, Subcommand)]
enum Operation {
    /// Print the keys
    List(Format),
    /// Print the value of a key
    Get(Key),
    /// Set the value of a key
    Set {
        #[command(flatten)]
        key: Key,
        /// The new value
        #[arg(allow_negative_numbers = true)]
        value: OsString,
    },
    /// Delete a key
    Delete(Key),
    /// Delete all keys
    Clear {
        /// Delete without confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Write all entries to an SQLite file, in the format of the file backend
    Export {
        /// A new file
        file: PathBuf,
    },
    /// Set the entries that an SQLite file has for the store. Other keys stay
    Import {
        /// An export, or the key-value.db of the file backend
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
struct Key {
    /// The key
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    key: String,
}

/// A failure of `coracle kv`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum KvError {
    #[error(transparent)]
    Store(#[from] guest_data_client::keyvalue::Error),
    #[error(transparent)]
    Snapshot(tower::BoxError),
    #[error("the server returned a result of the wrong type")]
    UnexpectedOutput,
    #[error("key {0:?} does not exist")]
    NoSuchKey(String),
    #[error("nothing was changed; pass --yes to clear store {0:?} without a prompt")]
    NotConfirmed(String),
    #[error("failed to use the SQLite file: {0}")]
    Sqlite(#[from] rusqlite::Error),
    #[error("the file has no entries of store {wanted:?}; pass --store with one of {found:?}")]
    NoSuchStore { wanted: String, found: Vec<String> },
    #[error("the file has an invalid entry, so nothing was imported: {0}")]
    InvalidEntry(#[from] keyvalue_proto::ValidationError),
    #[error("failed to import all entries, after at least {imported}: {source}")]
    PartialImport { imported: usize, source: Box<KvError> },
}

impl Kv {
    /// Runs the subcommand. `restore` implements `coracle kv restore`.
    pub async fn run<E: From<ClientError>>(
        mut self,
        restore: impl AsyncFnOnce(&Store, &Scope, &RestoreOptions) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut store = self.open().await?;
        match self.command {
            Some(Command::Operation(operation)) => Ok(operation.run(&store).await?),
            Some(Command::Restore(options)) => restore(&store, &self.scope, &options).await,
            None => Ok(crate::prompt::run(&mut store).await?),
        }
    }

    async fn open(&mut self) -> Result<Store, ClientError> {
        let is_in_project = self.environment.is_some() || has_project_file();
        let app = if is_in_project { Some(self.scope.select(None, self.environment.as_deref()).await?) } else { None };
        let client = self.scope.cluster.client()?;
        let namespace = self.scope.namespace();

        let name = match app {
            _ if self.shared || self.store.contains('/') => self.store.clone(),
            Some(app) => find_store(&client, &namespace, &app, &self.store).await?,
            None => {
                print_app_stores(&client, &namespace, &self.store).await;
                self.store.clone()
            }
        };
        Ok(Store::new(client, &namespace, name))
    }
}

impl Operation {
    async fn run(self, store: &Store) -> Result<(), ClientError> {
        match self {
            Self::List(format) if format.is_json() => {
                let keys: Vec<String> = store.keys().try_collect().await?;
                print_json(&json!({"keys": keys}));
            }
            Self::List(_) => {
                let mut keys = pin!(store.keys());
                while let Some(key) = keys.try_next().await? {
                    print_line(&printable(&key));
                }
            }
            Self::Get(Key { key }) => print_bytes(&store.get(&key).await?.ok_or(KvError::NoSuchKey(key))?)?,
            Self::Set { key: Key { key }, value } => {
                store.write(&key, Action::Set(value.into_encoded_bytes().into())).await?
            }
            Self::Delete(Key { key }) => store.write(&key, Action::Delete(())).await?,
            Self::Clear { yes } => {
                if !yes && !confirm(&format!("Delete all keys of store {:?}?", store.name)) {
                    return Err(KvError::NotConfirmed(store.name.clone()).into());
                }
                let delete = |key: String| async move { store.write(&key, Action::Delete(())).await };
                store.keys().try_for_each_concurrent(BATCH_OPERATIONS_MAX, delete).await?;
            }
            Self::Export { file } => print_hint(&format!("exported {} entries", file::export(store, &file).await?)),
            Self::Import { file } => print_hint(&format!("imported {} entries", file::import(store, &file).await?)),
        }
        Ok(())
    }
}

/// Returns the store that `app` opens as `label`. It fails instead of selecting one that the app does not read.
async fn find_store(client: &kube::Client, namespace: &str, app: &str, label: &str) -> Result<String, ClientError> {
    let location = async { locate::store(client, &App::get(client, namespace, app).await?, label).await };
    let reason = match location.await {
        Ok(Location::NamespaceStore) => return Ok(label.to_owned()),
        Ok(Location::PrivateStores(owner) | Location::AppStore(owner)) => return Ok(app_store(&owner, label)),
        Ok(location) => format!("uses {location}"),
        Err(rollout::Error::NotFound { .. }) => format!("is not deployed in namespace {namespace}"),
        Err(error) => return Err(error.into()),
    };
    let message =
        format!("{app} {reason}; select a store with --store {app}/{label}, or the namespace's with --shared");
    Err(CliError::Usage(printable(&message)).into())
}

/// Names the stores that apps use instead of the namespace's store `label`. The command does not depend on this, so errors
/// are ignored.
async fn print_app_stores(client: &kube::Client, namespace: &str, label: &str) {
    let apps = App::list(client, Some(namespace)).await.unwrap_or_default();
    let locations = apps.iter().map(|app| &app.data.key_value);
    let locations =
        locations.filter(|location| label == DEFAULT_STORE || matches!(location, Location::PrivateStores(_)));
    let stores: BTreeSet<_> = locations.filter_map(Location::store_owner).map(|app| app_store(app, label)).collect();
    if !stores.is_empty() {
        let stores = Vec::from_iter(stores).join(", ");
        print_hint(&printable(&format!(
            "Using the namespace's store {label}. For an app's own, pass --store: {stores}"
        )));
    }
}
