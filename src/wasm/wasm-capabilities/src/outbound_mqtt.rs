//! Spin's interface for publishing MQTT messages. Connections are pooled per container.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::time::timeout;
use wasmtime::component::{Accessor, Linker, Resource};

use self::bindings::{
    fermyon::spin::mqtt::{self as v2, Error, Qos},
    spin::mqtt::mqtt as v3,
};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host, Outcome,
    broker::{
        BrokerError, Message,
        mqtt::{Client, Options},
    },
    configured,
    database::{Client as _, Exclusive, Lease, Pool, Registry, cloned_resource},
};

mod bindings {
    wasmtime::component::bindgen!({
        path: "wit/mqtt",
        world: "imports",
        imports: { default: async | trappable },
        with: {
            "fermyon:spin/mqtt@2.0.0.connection": crate::outbound_mqtt::Connection,
            "spin:mqtt/mqtt@3.0.0.connection": crate::outbound_mqtt::Connection,
        },
    });
}

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// The containers' pools, by scratch directory.
static POOLS: Registry<PathBuf, Pool<Exclusive<Client>>> = Registry::new();

pub(crate) struct OutboundMqtt {
    host: Arc<dyn Host>,
    pool: Arc<Pool<Exclusive<Client>>>,
}

/// A guest's connection. It sends no pings, and reconnects if the broker has closed it.
#[derive(Clone)]
pub struct Connection {
    host: Arc<dyn Host>,
    options: Arc<Options>,
    lease: Arc<Lease<Exclusive<Client>>>,
}

impl Capability for OutboundMqtt {
    const INTERFACES: &[&str] = &["fermyon:spin/mqtt@2.0.0", "spin:mqtt/mqtt@3.0.0"];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self { host: host.clone(), pool: POOLS.get(context.scratch_dir.to_owned()) })
    }
}

impl OutboundMqtt {
    async fn open(
        &self,
        address: &str,
        username: &str,
        password: &str,
        keep_alive_seconds: u64,
    ) -> Result<Connection, Error> {
        let unique = uuid::Uuid::new_v4().as_u64_pair().1.to_be_bytes();
        let mut options = Options::new(address, username, password, unique).map_err(|error| {
            // The guest's `invalid-address` has no message.
            self.host.log(&format!("mqtt: {error}"));
            Error::InvalidAddress
        })?;
        // A shorter interval would expire in the pool.
        options.keep_alive_seconds = options.keep_alive_seconds.max(keep_alive_seconds.try_into().unwrap_or(u16::MAX));

        let url = &options.url;
        if !self.host.allows_outbound(url.scheme, &url.host, url.port) {
            return Err(Error::ConnectionFailed(format!("{url} is not in the component's allowed_outbound_hosts")));
        }
        let connect = async { Ok(Exclusive::new(url.clone(), Client::connect(&*self.host, &options).await?)) };
        let lease = self.pool.acquire(url, connect).await.map_err(|error| match error {
            BrokerError::TooManyConnections => Error::TooManyConnections,
            error => Error::ConnectionFailed(format!("failed to connect to {url}: {error}")),
        })?;
        Ok(Connection { host: self.host.clone(), options: Arc::new(options), lease: Arc::new(lease) })
    }
}

impl Connection {
    async fn publish(self, topic: String, payload: Vec<u8>, qos: Qos) -> Result<(), Error> {
        let mut message = Message { topic, payload, ..Message::default() };
        let span = message.start_producer_span("mqtt");
        self.send(&message, qos as u8).await.map_err(|error| {
            if let Some(mut span) = span {
                span.fail(&error);
            }
            Error::Other(format!("failed to publish to {}: {error}", self.options.url))
        })
    }

    async fn send(&self, message: &Message, qos: u8) -> Result<(), BrokerError> {
        let _memory = self.host.reserve(message.topic.len() + message.payload.len() * 2)?;
        let mut slot = self.lease.client.lock().await;
        let mut client = match slot.take().take_if(Client::is_idle) {
            Some(client) => client,
            None => Client::connect(&*self.host, &self.options).await?,
        };

        timeout(PUBLISH_TIMEOUT, client.publish(message, qos)).await??;
        *slot = Some(client);
        Ok(())
    }
}

impl v2::Host for CapabilitiesCtxView<'_> {}

impl v2::HostConnection for CapabilitiesCtxView<'_> {
    async fn open(
        &mut self,
        address: String,
        username: String,
        password: String,
        keep_alive: u64,
    ) -> Outcome<Resource<Connection>, Error> {
        let connection = configured(&self.state.container.mqtt)?.open(&address, &username, &password, keep_alive).await;
        self.push_ok(connection)
    }

    async fn publish(
        &mut self,
        this: Resource<Connection>,
        topic: String,
        payload: Vec<u8>,
        qos: Qos,
    ) -> Outcome<(), Error> {
        let connection = self.table.get(&this)?.clone();
        Ok(connection.publish(topic, payload, qos).await)
    }

    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl v3::Host for CapabilitiesCtxView<'_> {}

impl v3::HostConnection for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        v2::HostConnection::drop(self, this).await
    }
}

impl<T: 'static> v3::HostConnectionWithStore<T> for HasCapabilities {
    async fn open(
        store: &Accessor<T, Self>,
        address: String,
        username: String,
        password: String,
        keep_alive: u64,
    ) -> Outcome<Resource<Connection>, Error> {
        let mqtt = store.with(|mut access| configured(&access.get().state.container.mqtt).cloned())?;
        let connection = mqtt.open(&address, &username, &password, keep_alive).await;
        store.with(|mut access| access.get().push_ok(connection))
    }

    async fn publish(
        store: &Accessor<T, Self>,
        this: Resource<Connection>,
        topic: String,
        payload: Vec<u8>,
        qos: Qos,
    ) -> Outcome<(), Error> {
        Ok(cloned_resource(store, &this)?.publish(topic, payload, qos).await)
    }
}
