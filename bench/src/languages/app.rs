//! An app under `coracle run --watch`, and the time until each of its versions responds.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use super::{
    BUILD_TIMEOUT,
    project::{GREETING, Project},
    relay::Relay,
};
use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE},
    error::BenchError,
    load,
    peers::Daemon,
};

/// With a shorter one, the old version would take CPU from the build.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An app with one replica. Dropping it stops the client, and leaves the app deployed.
pub struct App<'a> {
    /// The address in the URL that the client printed.
    pub address: SocketAddr,
    /// The time from starting the client to the first response.
    pub first_deploy: Duration,
    cluster: &'a Cluster,
    project: &'a Project,
    client: Daemon,
    relay: Relay,
}

/// The cost of one edit.
pub struct Edit {
    /// The time from saving the file to the first response of the new version.
    pub time: Duration,
    /// The bytes that the client sent to the API server, until the cluster was idle again.
    pub bytes_sent: u64,
}

impl<'a> App<'a> {
    /// Starts the client, and waits for the app's first response.
    pub async fn start(arguments: &Arguments, cluster: &'a Cluster, project: &'a Project) -> Result<Self, BenchError> {
        let kubeconfig = project.scratch_dir().join("kubeconfig");
        let relay = Relay::start(cluster, &kubeconfig).await?;
        let mut run = project.run_command(arguments)?;
        run.args(["--watch", "--namespace", NAMESPACE, "--kubeconfig"]).arg(kubeconfig);

        cluster.processes.until_idle().await;
        let started = Instant::now();
        let mut client = Daemon::spawn(arguments, project.scratch_dir(), "coracle-run", &mut run)?;
        let log = client.log().clone();
        let served = async {
            let address = loop {
                if let Some(address) = printed_address(&log.read()) {
                    break address;
                }
                sleep(POLL_INTERVAL).await;
            };
            load::expect_ok(address, "/", GREETING).await.map(|()| address)
        };
        let address = client.wait_within(BUILD_TIMEOUT, "the app's URL", served).await?;
        Ok(Self { address, first_deploy: started.elapsed(), cluster, project, client, relay })
    }

    /// Changes the greeting in the source, appends `code`, and waits for the greeting at the app's URL. Any failed request is an error.
    pub async fn edit(&mut self, number: usize, code: &str) -> Result<Edit, BenchError> {
        let greeting = format!("Edit {number} from");
        let text = self.project.original_source.replace(GREETING, &greeting) + code;
        let source = self.project.source();
        let address = self.address;

        self.cluster.processes.until_idle().await;
        let sent_before = self.relay.bytes_sent();
        let started = Instant::now();
        fs::write(&source, text).map_err(BenchError::file(&source))?;
        let served = until_body_contains(address, &greeting);
        self.client.wait_within(BUILD_TIMEOUT, "the edited response", served).await?;
        let time = started.elapsed();

        self.cluster.processes.until_idle().await;
        Ok(Edit { time, bytes_sent: self.relay.bytes_sent() - sent_before })
    }
}

async fn until_body_contains(address: SocketAddr, text: &str) -> Result<(), BenchError> {
    loop {
        let body = load::get(address, "/").await.and_then(load::Response::into_ok_body);
        let body = body.map_err(|error| BenchError::Other(format!("failed to get {address}/: {error}")))?;
        if String::from_utf8_lossy(&body).contains(text) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Finds the app's URL among the complete lines of the client's output.
fn printed_address(output: &str) -> Option<SocketAddr> {
    output.split_inclusive('\n').find_map(|line| line.strip_prefix("http://")?.strip_suffix('\n')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_read_only_from_a_complete_line() {
        assert_eq!(printed_address("app is ready after 9 ms\nhttp://10.0.0.1:300"), None);
        assert_eq!(
            printed_address("app is ready after 9 ms\nhttp://10.0.0.1:30080\n"),
            Some(SocketAddr::from(([10, 0, 0, 1], 30080)))
        );
    }
}
