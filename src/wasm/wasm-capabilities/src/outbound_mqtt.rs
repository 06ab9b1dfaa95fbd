//! Spin's interface for publishing MQTT messages.

use std::sync::Arc;

use wasmtime::component::{Accessor, Linker, Resource};

use self::bindings::{
    fermyon::spin::mqtt::{self as v2, Error, Qos},
    spin::mqtt::mqtt as v3,
};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host, Outcome,
    broker::{
        BrokerError, Message,
        mqtt::{Options, Publisher, Publishers},
    },
    configured,
    database::cloned_resource,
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

pub(crate) struct OutboundMqtt(Publishers);

/// A guest's connection.
#[derive(Clone)]
pub struct Connection(Arc<Publisher>);

impl Capability for OutboundMqtt {
    const INTERFACES: &[&str] = &["fermyon:spin/mqtt@2.0.0", "spin:mqtt/mqtt@3.0.0"];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self(Publishers::new(context, host.clone())))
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
        let host = &self.0.host;
        let mut options = Options::new(address, username, password).map_err(|error| {
            // The guest's `invalid-address` has no message.
            host.log(&format!("mqtt: {error}"));
            Error::InvalidAddress
        })?;
        // A shorter interval would expire in the pool.
        options.keep_alive_seconds = options.keep_alive_seconds.max(keep_alive_seconds.try_into().unwrap_or(u16::MAX));

        let url = options.url.clone();
        if !host.allows_outbound(url.scheme, &url.host, url.port) {
            return Err(Error::ConnectionFailed(format!("{url} is not in the component's allowed_outbound_hosts")));
        }
        let publisher = self.0.open(options).await.map_err(|error| match error {
            BrokerError::TooManyConnections => Error::TooManyConnections,
            error => Error::ConnectionFailed(format!("failed to connect to {url}: {error}")),
        })?;
        Ok(Connection(Arc::new(publisher)))
    }
}

impl Connection {
    async fn publish(self, topic: String, payload: Vec<u8>, qos: Qos) -> Result<(), Error> {
        let mut message = Message { topic, payload, ..Message::default() };
        let span = message.start_producer_span("mqtt");
        self.0.publish(&message, qos as u8).await.map_err(|error| {
            if let Some(mut span) = span {
                span.fail(&error);
            }
            Error::Other(format!("failed to publish to {}: {error}", self.0.options.url))
        })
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
