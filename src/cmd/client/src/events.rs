//! Prints the events of builds and rollouts. Only the logs that a command follows go to stdout.

use std::{
    fmt::Display,
    io::{self, Write},
};

use cli_base::{CliError, output::print_hint, shutdown};
use component_base::errors::printable;
use kube::Client;
use rollout::{AppClient, Interruption, Reporter, logs::Sink};

use crate::ClientError;

/// Returns a handle whose events are printed.
pub fn app_client(client: Client, namespace: &str, name: &str) -> AppClient {
    let reporter = Reporter::new(|event| match event {
        rollout::Event::Progress(progress) => print(progress),
        rollout::Event::Warning(warning) => print(format_args!("warning: {warning}")),
        rollout::Event::Log(sink, line) => {
            // A closed pipe only means that the reader is done.
            let _ = write_log(sink, &line);
        }
    });
    AppClient::new(client, namespace, name, reporter)
}

/// Returns a reporter that prints.
pub fn build_reporter() -> project::Reporter {
    Reporter::new(|event| match event {
        project::Event::Progress(progress) => print(progress),
        project::Event::Warning(warning) => print(format_args!("warning: {warning}")),
    })
}

/// Writes a line of a log as it is. A slow reader blocks this thread.
pub fn write_log(sink: Sink, line: &[u8]) -> io::Result<()> {
    tokio::task::block_in_place(|| match sink {
        Sink::Stdout => io::stdout().write_all(line),
        Sink::Stderr => io::stderr().write_all(line),
    })
}

/// Runs `update`. On Ctrl-C, it prints the state of the app.
pub async fn until_interrupted<T>(
    app: &AppClient,
    update: impl Future<Output = Result<T, rollout::Error>>,
) -> Result<T, ClientError> {
    let interrupted = shutdown::listen()?;
    tokio::select! {
        result = Box::pin(update) => Ok(result?),
        () = interrupted => {
            print_interruption(app).await;
            Err(CliError::Exit(shutdown::INTERRUPTED).into())
        }
    }
}

/// Prints the state of a rollout that the user has stopped waiting for. Returns `false` if there is none.
pub async fn print_interruption(app: &AppClient) -> bool {
    let Some(interruption) = Interruption::read(app).await else { return false };
    let AppClient { namespace, name, .. } = app;
    let arguments = format!("{name} -n {namespace}");
    print_hint(&match interruption {
        Interruption::Unknown => {
            format!("\nAny rollout of {name} continues in the cluster; see `coracle status {arguments}`")
        }
        Interruption::Replacing(revision) => format!(
            "\nThe rollout of {name} continues in the cluster. The new version replaces revision {revision} only once it is \
             ready. To cancel it, run `coracle rollback {arguments}` on the same cluster"
        ),
        Interruption::Unready => format!("\nNot all Pods of {name} are ready; see `coracle status {arguments}`"),
    });
    true
}

fn print(message: impl Display) {
    message.to_string().lines().for_each(|line| print_hint(&printable(line)));
}
