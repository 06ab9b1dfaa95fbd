//! Keeps this binary from taking over a host on which a server or a runtime is running that is too old.
//!
//! Every release runs `coracle config show` with the next binary before a reload or an upgrade. If that fails, it continues unchanged and
//! reports the message. A process that does not respond passes the check.

use std::{fs, path::Path, time::Duration};

use cli_base::cluster::ConnectionSettings;
use component_helpers::version_skew::{self, TooOld};
use cri::v1::VersionRequest;
use fs_utils::data_dir;
use tokio::time::timeout;

use crate::{AgentOptions, DaemonError, executor::block_on};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the processes that use the data directory of a role. `node` has the options of its node, if it has one.
///
/// # Errors
/// Fails if one of them is too old.
pub fn check_running(data_dir: &Path, node: Option<&AgentOptions>) -> Result<(), DaemonError> {
    block_on(async {
        check_server(data_dir).await?;
        if let Some(node) = node {
            check_runtime(data_dir, node).await?;
        }
        Ok(())
    })
}

async fn check_server(data_dir: &Path) -> Result<(), TooOld> {
    // Unlike a full kubeconfig, these settings cannot name a program to run.
    let kubeconfig = fs::read_to_string(data_dir.join(data_dir::ADMIN_KUBECONFIG)).unwrap_or_default();
    let Some(settings) = ConnectionSettings::from_kubeconfig(&kubeconfig) else { return Ok(()) };
    let Ok(client) = settings.client() else { return Ok(()) };

    let Ok(Ok(info)) = timeout(TIMEOUT, client.apiserver_version()).await else { return Ok(()) };
    version_skew::check("the running server", &info.git_version)
}

/// The runtime and its Pods outlive an agent, so a role checks it at its start too.
pub(crate) async fn check_runtime(data_dir: &Path, node: &AgentOptions) -> Result<(), TooOld> {
    let built_in = [data_dir.to_owned(), data_dir.join(data_dir::AGENT)].map(|dir| dir.join(data_dir::CRI_SOCKET));
    for socket in built_in.iter().chain(&node.container_runtime_endpoint) {
        let mut runtime = cri::client::connect(socket).runtime;
        let Ok(Ok(response)) = timeout(TIMEOUT, runtime.version(VersionRequest::default())).await else { continue };

        let response = response.into_inner();
        if response.runtime_name == cri::RUNTIME_NAME {
            version_skew::check_release("the running container runtime", &response.runtime_version)?;
        }
    }
    Ok(())
}
