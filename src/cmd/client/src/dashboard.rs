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
use tempfile::TempPath;
use tokio::process::Command;

use crate::ClientError;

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
        let config = ::dashboard::Config { port: self.port, client, session, entropy: Arc::new(OsEntropy) };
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
