//! A failed API request, as a user of the command line reads it.

use tower::BoxError;

/// The command that gives a user of a server's host credentials for its cluster.
pub const ACCESS_COMMAND: &str = r#"sudo coracle kubeconfig --for-user "$USER""#;

/// The reason that an API request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The API server did not accept the kubeconfig's credentials.
    #[error(
        "the API server rejected the request: {0}; if the credentials have expired, renew them with `{ACCESS_COMMAND}` \
         on a server (for a laptop, with --user), or select another cluster with --context or --local"
    )]
    Unauthorized(String),
    /// The API server returned an error status.
    #[error("the API server rejected the request: {0}")]
    Rejected(String),
    /// No server is reachable.
    #[error("failed to reach any server (is the cluster running?)")]
    Unreachable(#[source] BoxError),
    /// Any other error of the client.
    #[error("API request failed: {0}")]
    Other(#[source] kube::Error),
}

impl From<kube::Error> for RequestError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 401 => Self::Unauthorized(status.message),
            kube::Error::Api(status) => Self::Rejected(status.message),
            kube::Error::Service(error) => Self::Unreachable(error),
            kube::Error::HyperError(_) => Self::Unreachable("the connection was closed".into()),
            other => Self::Other(other),
        }
    }
}
