//! Exports the proxy's spans through the node's network.

use std::{env, io, sync::Arc};

use bytes::Bytes;
use component_base::{OsEntropy, SystemClock};
use futures::future::BoxFuture;
use http::{Request, Response};
use net_utils::tls::TrustBundle;
use telemetry::{Config, Protocol, Tracer, Transport};
use tokio::runtime::Handle;

/// Returns the tracer that the process's `OTEL_*` variables configure. Invalid ones are logged, and turn tracing off.
pub fn from_env() -> Option<Arc<Tracer>> {
    try_from_env().unwrap_or_else(|error| {
        tracing::warn!(%error, "the ingress proxy exports no traces");
        None
    })
}

fn try_from_env() -> Result<Option<Arc<Tracer>>, Box<dyn std::error::Error>> {
    let env = env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let Some(config) = Config::from_env(&env.collect::<Vec<_>>(), &[("service.name", "coracle-ingress")])? else {
        return Ok(None);
    };
    if config.traces_protocol() == Some(Protocol::Grpc) {
        return Err("OTEL_EXPORTER_OTLP_PROTOCOL must be http/protobuf".into());
    }

    let tls = TrustBundle::system_and(&[])?.client_config().with_no_client_auth();
    let client = net_utils::proxy::client_builder(tls).build()?;
    Ok(Some(Tracer::new(config, NodeTransport(client), Handle::current(), Arc::new(SystemClock), Arc::new(OsEntropy))))
}

struct NodeTransport(reqwest::Client);

impl Transport for NodeTransport {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        Box::pin(async move {
            let response = self.0.execute(request.try_into().map_err(io::Error::other)?).await;
            Ok(Response::from(response.map_err(io::Error::other)?).map(|_| Bytes::new()))
        })
    }

    fn report(&self, problem: &str) {
        tracing::warn!("{problem}");
    }
}
