//! `wasmcloud:messaging/consumer`: publications and requests on the Pod's NATS server.

pub(crate) mod adapters;

use std::{path::PathBuf, sync::Arc, time::Duration};

use pod_annotations::{MESSAGING, TRIGGERS};
use spin_app::EventSource;
use wasmtime::component::Linker;

use crate::{
    CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    broker::{
        BrokerError, Message,
        nats::{Client, Servers},
    },
    database::{Exclusive, Pool, Registry},
    resolve_template,
};

pub(crate) mod bindings {
    wasmtime::component::bindgen!({ path: "wit/messaging", world: "imports", imports: { default: async | trappable } });
}

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// The containers' pools, by [`ContainerContext::pool_key`].
static POOLS: Registry<PathBuf, Pool<Exclusive<Client>>> = Registry::new();

pub(crate) struct Messaging {
    host: Arc<dyn Host>,
    servers: Option<Servers>,
    pool: Arc<Pool<Exclusive<Client>>>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("no NATS server is configured; set the Pod annotation {MESSAGING}")]
    NoServer,
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

impl Capability for Messaging {
    const INTERFACES: &[&str] = &[
        "wasmcloud:messaging/types@0.2.0",
        "wasmcloud:messaging/consumer@0.2.0",
        "wasmcloud:messaging/types@0.3.0",
        "wasmcloud:messaging/consumer@0.3.0",
    ];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        // The triggers report an invalid annotation.
        let of_trigger = || {
            let list = context.annotations.get(TRIGGERS.key)?;
            let mut sources = EventSource::parse_list(TRIGGERS.key, list).ok()?.into_iter();
            sources.find_map(|source| match source {
                EventSource::Nats { address, .. } => Some((TRIGGERS.key, address)),
                _ => None,
            })
        };
        let parse = |(annotation, template): (_, String)| {
            let address = resolve_template(&template, context, host.clone())?;
            Servers::parse(&address).map_err(|error| ConfigError::annotation(annotation, error))
        };

        let address =
            context.annotations.get(MESSAGING.key).map(|address| (MESSAGING.key, address.clone())).or_else(of_trigger);
        Ok(Self { host: host.clone(), servers: address.map(parse).transpose()?, pool: POOLS.get(context.pool_key()) })
    }
}

impl Messaging {
    async fn publish(&self, message: Message) -> Result<(), Error> {
        self.exchange(message, None).await.map(drop)
    }

    async fn request(&self, topic: String, payload: Vec<u8>, timeout_ms: Option<u32>) -> Result<Message, Error> {
        let timeout = timeout_ms.map_or(TIMEOUT_DEFAULT, |timeout| Duration::from_millis(timeout.into()));
        self.exchange(Message { topic, payload, ..Message::default() }, Some(timeout)).await
    }

    /// Returns the reply if there is a `reply_timeout`, and otherwise `message`.
    async fn exchange(&self, mut message: Message, reply_timeout: Option<Duration>) -> Result<Message, Error> {
        let servers = self.servers.as_ref().ok_or(Error::NoServer)?;
        let span = message.start_producer_span("nats");
        let exchange = async {
            let _memory = self.host.reserve(message.topic.len() + message.payload.len() * 2)?;
            let key = servers.key();
            let connect =
                async { servers.connect(&*self.host).await.map(|client| Exclusive::new(key.clone(), client)) };
            let lease = self.pool.acquire(key, connect).await?;

            let mut slot = lease.client.lock().await;
            let mut client = slot.take().ok_or(BrokerError::Closed)?;
            let result = match reply_timeout {
                Some(_) => client.request(&*self.host, message).await?,
                None => client.publish(&message).await.map(|()| message)?,
            };
            *slot = Some(client);
            Ok(result)
        };

        let result = tokio::time::timeout(reply_timeout.unwrap_or(TIMEOUT_DEFAULT), exchange).await;
        let result = result.unwrap_or(Err(BrokerError::Timeout));
        if let (Some(mut span), Err(error)) = (span, &result) {
            span.fail(error);
        }
        Ok(result?)
    }
}
