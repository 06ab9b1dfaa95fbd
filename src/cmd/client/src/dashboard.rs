//! `coracle dashboard`: serves the web dashboard on loopback and opens it in a browser.

use std::{
    env,
    io::{self, Write},
    process::Stdio,
    sync::Arc,
};

use clap::Args;
use component_base::OsEntropy;
use futures::FutureExt;
use http::StatusCode;
use runtime_ipc::keyvalue;
use tempfile::NamedTempFile;
use tokio::process::Command;

use crate::{
    CliError,
    cluster::ClusterOptions,
    dead_letters,
    output::{print_hint, print_line},
    shutdown,
};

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
    pub async fn run(self) -> Result<(), CliError> {
        ::dashboard::check_available()?;
        let client = self.cluster.client()?;
        // An unreachable cluster or an expired credential is easier to act on in the terminal.
        client.apiserver_version().await?;

        let namespace = self.cluster.default_namespace();
        let config = ::dashboard::Config {
            port: self.port,
            dead_letters: dead_letter_counter(client.clone()),
            client,
            namespace,
            entropy: Arc::new(OsEntropy),
        };
        let server = ::dashboard::Dashboard::bind(config).await?;

        let shutdown = shutdown::listen()?;
        print_line(server.url());
        print_hint("This URL grants your access to the cluster until you press Ctrl-C.");
        let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| env::var_os(name).is_some());
        let opened = (has_display && !self.no_browser).then(|| open_browser(server.url()));
        if let Some(Err(error)) = &opened {
            print_hint(&format!("Open it in a browser (failed to run xdg-open: {error})."));
        }

        tokio::select! {
            () = server.serve() => Ok(()),
            () = shutdown => Ok(()),
        }
    }
}

fn dead_letter_counter(client: kube::Client) -> ::dashboard::DeadLetterCounter {
    Arc::new(move |namespace: String, workload: String| {
        let client = client.clone();
        let counting = async move {
            dead_letters::count(client, &namespace, &workload).await.map_err(|error| match error {
                keyvalue::Error::Rejected(message) => (StatusCode::FORBIDDEN, message),
                error => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            })
        };
        counting.boxed()
    })
}

/// Opens a private file that redirects to `url`, because every local user can read a process's arguments.
fn open_browser(url: &str) -> io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new().prefix("coracle-dashboard-").suffix(".html").tempfile()?;
    write!(file, r#"<!doctype html><meta http-equiv="refresh" content="0; url={url}"><title>Coracle</title>"#)?;

    // In a process group of its own, the browser survives Ctrl-C.
    let mut command = Command::new("xdg-open");
    command
        .arg(file.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    Ok(file)
}
