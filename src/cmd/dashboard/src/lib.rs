//! The server of `coracle dashboard`. It serves the page in `web/` on loopback, and forwards the page's requests to the API
//! server with the caller's credentials, which never reach the browser.
//!
//! | Route | Needs the token | Response |
//! |---|---|---|
//! | `/` and the page's files | no | Static, without cluster data |
//! | `/session` | yes | The [`Session`] |
//! | `/workloads/KIND/NAMESPACE/NAME/…` | yes | The CLI's results and actions for a workload |
//! | `/live/…` | yes | The CLI's health of workloads, and the states of sites, over a WebSocket |
//! | `/proxy/PATH` | yes | The API server's response for `PATH`, as opaque bytes |
//! | `/stream/PATH` | yes | The same over a WebSocket, for watches and logs |

#![forbid(unsafe_code)]

mod access;
mod live;
mod page;
mod proxy;
mod sites;
mod stream;
mod workload;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json, Router, middleware,
    routing::{any, get},
};
use component_base::SharedEntropy;
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use serde_json::json;
use tokio::net::TcpListener;

use self::access::Token;

/// The delay after a failed `accept`, in which other connections can free their file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Options for [`Dashboard::bind`].
pub struct Config {
    /// The port on 127.0.0.1, or 0 for any free one.
    pub port: u16,
    /// A client with the caller's credentials.
    pub client: kube::Client,
    /// The cluster that `client` connects to.
    pub session: Session,
    /// The source of the token.
    pub entropy: SharedEntropy,
}

/// The page's description of its cluster.
pub struct Session {
    /// The namespace to start in if the caller cannot list Pods in all of them.
    pub namespace: String,
    /// The cluster's name for the user.
    pub cluster: String,
    /// The flags that select the cluster in a `coracle` command. Each follows a space, and is quoted for a shell.
    pub coracle_flags: String,
    /// The same for kubectl.
    pub kubectl_flags: String,
}

/// The reason the dashboard cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The build script could not bundle the page, for this reason.
    #[error(
        "this binary was built without the dashboard ({0}); install a release package, or install Node.js 26 or later \
         with npm and build again (`cargo install --force` or `make release`)"
    )]
    PageMissing(&'static str),
    /// The port is unavailable.
    #[error("failed to listen on {address}: {source}; choose another --port")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
}

/// Checks that this binary contains the page.
///
/// # Errors
/// Fails if it was built without Node.js, or without access to the page's libraries.
pub fn check_available() -> Result<(), Error> {
    if page::BUILD_ERROR.is_empty() { Ok(()) } else { Err(Error::PageMissing(page::BUILD_ERROR)) }
}

/// A dashboard server that is bound to its port.
pub struct Dashboard {
    listener: TcpListener,
    router: Router,
    url: String,
}

impl Dashboard {
    /// Binds the port and generates the token.
    ///
    /// # Errors
    /// Fails if the port is unavailable.
    pub async fn bind(config: Config) -> Result<Self, Error> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, config.port));
        let listen_error = |source| Error::Listen { address, source };
        let listener = TcpListener::bind(address).await.map_err(listen_error)?;

        let token = Token::generate(&*config.entropy);
        // Browsers do not send the fragment to a server or in a `Referer`.
        let url = format!("http://{}/#token={}", listener.local_addr().map_err(listen_error)?, token.as_str());
        Ok(Self { listener, router: router(config, token), url })
    }

    /// Returns the page's URL. It contains the token, and so grants the caller's access to the cluster.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Serves until the future is dropped.
    pub async fn serve(self) {
        let Self { listener, router, .. } = self;
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            let service = TowerToHyperService::new(router.clone());
            tokio::spawn(async move {
                // Without it, log lines and watch events are only delayed.
                let _ = stream.set_nodelay(true);
                let connection =
                    http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service);
                if let Err(error) = connection.with_upgrades().await {
                    tracing::debug!(%error, "dashboard connection failed");
                }
            });
        }
    }
}

fn router(Config { client, session, .. }: Config, token: Token) -> Router {
    let session = Json(json!({
        "namespace": session.namespace,
        "cluster": session.cluster,
        "flags": {"coracle": session.coracle_flags, "kubectl": session.kubectl_flags},
    }));
    // Nesting strips the prefix from the URI and leaves its escapes as they are.
    Router::new()
        .route("/session", get(session))
        .nest("/workloads/{kind}/{namespace}/{name}", workload::routes().with_state(client.clone()))
        .nest("/live", live::routes().with_state(client.clone()))
        .nest_service("/proxy", any(proxy::forward).with_state::<()>(client.clone()))
        .nest_service("/stream", get(stream::upgrade).with_state::<()>(client))
        .route_layer(middleware::from_fn_with_state(Arc::new(token), access::require_token))
        .merge(page::routes())
        .layer(middleware::from_fn(access::require_same_origin))
}

#[cfg(test)]
mod tests;
