//! `coracle dashboard`: serves the web dashboard on loopback and opens it in a browser.

use std::{
    io::{self, Write},
    process::Stdio,
    sync::Arc,
};

use clap::Args;
use cli_base::{
    cluster::ClusterOptions,
    output::{print_hint, print_line},
    platform::{self, BROWSER},
    shutdown,
};
use component_base::OsEntropy;
use futures::FutureExt;
use guest_data_client::keyvalue;
use http::StatusCode;
use pod_annotations::key_value::{DEFAULT_STORE, app_store};
use rollout::{
    app::{App, Routes, data::Location},
    database::Catalog,
};
use serde_json::json;
use tempfile::TempPath;
use tokio::process::Command;

use crate::{
    ClientError, dead_letters,
    kv::{KvError, Store},
};

/// The page polls the number of keys, and counting reads them all.
const KEYS_MAX: usize = 10_000;

/// Options of `coracle dashboard`.
#[derive(Debug, Args)]
pub struct Dashboard {
    /// Port to listen on at 127.0.0.1; 0 picks a free one
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Only print the URL, without opening a browser
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Dashboard {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        ::dashboard::check_available()?;
        let client = self.cluster.client()?;
        // An unreachable cluster or an expired credential is easier to act on in the terminal.
        client.apiserver_version().await?;

        let cluster = self.cluster.pinned()?;
        let session = ::dashboard::Session {
            namespace: cluster.default_namespace(),
            cluster: cluster.describe()?,
            coracle_flags: cluster.flags(),
            kubectl_flags: cluster.kubectl_flags()?,
        };
        let config = ::dashboard::Config {
            port: self.port,
            dead_letters: query(&client, count_dead_letters),
            data: query(&client, describe_data),
            urls: query(&client, list_urls),
            client,
            session,
            entropy: Arc::new(OsEntropy),
        };
        let server = ::dashboard::Dashboard::bind(config).await?;

        let shutdown = shutdown::listen()?;
        print_line(server.url());
        print_hint("This URL grants your access to the cluster until you press Ctrl-C.");
        let opened = (platform::has_display() && !self.no_browser).then(|| open_browser(server.url()));
        if let Some(Err(error)) = &opened {
            print_hint(&format!("Open it in a browser (failed to run {BROWSER}: {error})."));
        }

        tokio::select! {
            () = server.serve() => Ok(()),
            () = shutdown => Ok(()),
        }
    }
}

fn query<F>(client: &kube::Client, run: fn(kube::Client, String, String) -> F) -> ::dashboard::WorkloadQuery
where
    F: Future<Output = ::dashboard::QueryResult> + Send + 'static,
{
    let client = client.clone();
    Arc::new(move |namespace: String, workload: String| run(client.clone(), namespace, workload).boxed())
}

async fn count_dead_letters(client: kube::Client, namespace: String, workload: String) -> ::dashboard::QueryResult {
    let count = dead_letters::count(client, &namespace, &workload).await.map_err(store_failure)?;
    Ok(json!({"count": count}))
}

/// Returns the app's replicated databases, and its store `default` unless that is empty. The key-value service cannot
/// list the stores that an app opens by other names.
async fn describe_data(client: kube::Client, namespace: String, workload: String) -> ::dashboard::QueryResult {
    let data = App::get(&client, &namespace, &workload).await.map_err(|error| unavailable(&error))?.data;

    let names = match &data.key_value {
        Location::NamespaceStore => vec![DEFAULT_STORE.to_owned()],
        Location::PrivateStores(app) | Location::AppStore(app) => vec![app_store(app, DEFAULT_STORE)],
        Location::SpinStore(app) => vec![app_store(app, DEFAULT_STORE), DEFAULT_STORE.to_owned()],
        _ => Vec::new(),
    };
    let mut stores = Vec::new();
    for name in names {
        let store = Store::new(client.clone(), &namespace, name);
        let keys = store.count(KEYS_MAX + 1).await.map_err(|error| match error {
            KvError::Store(error) => store_failure(error),
            error => unavailable(&error),
        })?;
        if keys > 0 {
            stores.push(json!({"name": store.name, "keys": keys.min(KEYS_MAX), "hasMore": keys > KEYS_MAX}));
        }
    }

    let mut databases = Vec::new();
    if let Some(Location::Replicated(app)) = &data.sqlite {
        let prefix = format!("{app}/");
        let catalog = Catalog::new(client, namespace);
        let all = catalog.list().await.map_err(|error| unavailable(&error))?;
        let own = all.into_iter().filter(|database| database.name.starts_with(&prefix));
        databases.extend(own.map(|database| json!({"name": database.name, "size": database.size})));
    }
    Ok(json!({"databases": databases, "stores": stores}))
}

/// Returns the URLs that `coracle status` prints, and the app's UID, because workloads of several kinds can share a name.
async fn list_urls(client: kube::Client, namespace: String, workload: String) -> ::dashboard::QueryResult {
    match tokio::try_join!(App::get(&client, &namespace, &workload), Routes::read(&client, Some(&namespace))) {
        Ok((app, routes)) => Ok(json!({"uid": app.uid, "urls": routes.urls(&app)})),
        Err(rollout::Error::NotFound { .. }) => Ok(json!({"urls": []})),
        Err(error) => Err(unavailable(&error)),
    }
}

fn store_failure(error: keyvalue::Error) -> (StatusCode, String) {
    match error {
        keyvalue::Error::Rejected(message) => (StatusCode::FORBIDDEN, message),
        error => unavailable(&error),
    }
}

fn unavailable(error: &impl ToString) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// Opens a private file that redirects to `url`, because every local user can read a process's arguments.
fn open_browser(url: &str) -> io::Result<TempPath> {
    let mut file = tempfile::Builder::new().prefix("coracle-dashboard-").suffix(".html").tempfile()?;
    write!(file, r#"<!doctype html><meta http-equiv="refresh" content="0; url={url}"><title>Coracle</title>"#)?;

    // On Windows, a browser may fail to open a file that is still open for writing.
    let path = file.into_temp_path();
    let mut command = Command::new(BROWSER);
    platform::detach(&mut command);
    command.arg(&path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    Ok(path)
}
