//! Runs a credential provider: a `CredentialProviderRequest` on stdin, and a `CredentialProviderResponse` on stdout.

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use serde::Deserialize;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
};

use super::service_account::{Identity, IdentityError};

/// Maximum size of stdout and of stderr.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The command of a provider. It inherits the agent's environment.
pub struct Plugin {
    pub path: PathBuf,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub api_version: String,
}

/// A `CredentialProviderResponse`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Response {
    api_version: String,
    kind: String,
    pub cache_key_type: CacheKeyType,
    pub cache_duration: Option<String>,
    /// Keyed like a Docker config.
    pub auth: Option<BTreeMap<String, Login>>,
}

/// The images to which a response applies.
#[derive(Debug, Clone, Copy, Deserialize)]
pub enum CacheKeyType {
    Image,
    Registry,
    Global,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct Login {
    pub username: String,
    pub password: String,
}

/// A failure of a provider. Pod events show the message, so it never quotes the provider's output.
#[derive(Debug, thiserror::Error)]
pub enum PluginError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("it did not exit within {0:?}")]
    Timeout(Duration),
    #[error("{0}; the agent's log has its output")]
    Exit(ExitStatus),
    #[error("its output is not a CredentialProviderResponse of {0}")]
    InvalidResponse(String),
    #[error("it returned the service account token as the password, which requires the cacheType Token")]
    TokenAsPassword,
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl Plugin {
    /// Requests the credentials for `image`, which has no tag or digest. The process is killed after `timeout`.
    pub async fn run(
        &self,
        image: &str,
        identity: Option<&Identity>,
        timeout: Duration,
    ) -> Result<Response, PluginError> {
        let mut request =
            serde_json::json!({"apiVersion": self.api_version, "kind": "CredentialProviderRequest", "image": image});
        if let Some(Identity { token, annotations, .. }) = identity {
            request["serviceAccountToken"] = token.as_str().into();
            request["serviceAccountAnnotations"] = serde_json::json!(annotations);
        }

        let exchange = tokio::time::timeout(timeout, self.exchange(format!("{request}\n")));
        let stdout = exchange.await.map_err(|_| PluginError::Timeout(timeout))??;

        let is_expected = |response: &Response| {
            response.api_version == self.api_version && response.kind == "CredentialProviderResponse"
        };
        serde_json::from_slice(&stdout).ok().filter(is_expected).ok_or_else(|| self.invalid_response())
    }

    pub fn invalid_response(&self) -> PluginError {
        PluginError::InvalidResponse(self.api_version.clone())
    }

    async fn exchange(&self, request: String) -> Result<Vec<u8>, PluginError> {
        let mut command = Command::new(&self.path);
        command.args(&self.args).envs(self.env.iter().cloned()).kill_on_drop(true);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

        let stdin = child.stdin.take();
        let write = async move {
            // A provider may exit without reading the request.
            if let Some(mut stdin) = stdin {
                let _ = stdin.write_all(request.as_bytes()).await;
            }
            io::Result::Ok(())
        };
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let ((), stdout, stderr, status) =
            tokio::try_join!(write, read_output(stdout), read_output(stderr), child.wait())?;

        if !status.success() {
            let stderr = String::from_utf8_lossy(&stderr[..stderr.len().min(4_096)]);
            tracing::error!(path = %self.path.display(), %status, stderr = stderr.trim(), "credential provider failed");
            return Err(PluginError::Exit(status));
        }
        Ok(stdout)
    }
}

impl std::fmt::Debug for Plugin {
    /// The arguments and the environment may contain secrets.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Plugin").field("path", &self.path).finish_non_exhaustive()
    }
}

async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    if let Some(pipe) = pipe
        && pipe.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut output).await? as u64 > OUTPUT_BYTES_MAX
    {
        return Err(io::Error::other(format!("its output is larger than {OUTPUT_BYTES_MAX} bytes")));
    }
    Ok(output)
}
