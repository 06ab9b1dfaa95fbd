//! The exports through which guests receive messages and timer events.

use std::fmt::Debug;

use spin_app::EventSource;
use wasmtime::{
    Store,
    component::{ComponentNamedList, ComponentType, Func, Instance, Lift, Lower},
    format_err,
};

use crate::{
    CapabilitiesView,
    broker::Message,
    messaging::adapters::{v2, v3},
    outbound_redis,
};

/// The imports that hold only the handlers' types, and so need no definition.
pub const TYPE_INTERFACES: &[&str] = &[
    "fermyon:spin-cron/cron-types@2.0.0",
    "spin:mqtt-trigger/spin-mqtt-types",
    "spin:mqtt-trigger/spin-mqtt-types@3.0.0",
];

/// The name of each [`Handler`]'s export, in the order of declaration.
pub const EXPORTS: &[&str] = &[
    "handle-cron-event",
    "handle-message",
    "fermyon:spin/inbound-redis",
    "spin:redis/inbound-redis@3.0.0",
    "wasmcloud:messaging/handler@0.2.0",
    "wasmcloud:messaging/handler@0.3.0",
];

/// A calling convention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handler {
    /// Spin's cron plugin.
    Cron,
    /// Any version of Spin's MQTT plugin.
    Mqtt,
    /// Spin's synchronous Redis handler.
    RedisV1,
    /// Spin's async Redis handler.
    RedisV3,
    /// `wasmcloud:messaging` 0.2.
    MessagingV2,
    /// `wasmcloud:messaging` 0.3.
    MessagingV3,
}

/// The argument of a handler.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// A cron tick, in Unix seconds.
    Tick(u64),
    /// A broker's message.
    Message(&'a Message),
}

/// An error that a handler returned.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{description}")]
pub struct HandlerError {
    description: String,
    /// Whether the guest has stated that a retry would fail too.
    pub is_permanent: bool,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct CronMetadata {
    timestamp: u64,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct MqttMetadata {
    topic: String,
}

/// The error of Spin's cron and MQTT plugins.
#[derive(ComponentType, Lift)]
#[component(variant)]
enum PluginError {
    #[component(name = "other")]
    Other(String),
}

impl Handler {
    /// Returns the handlers that can receive the events of `source`, in order of preference.
    pub fn for_source(source: &EventSource) -> &'static [Self] {
        match source {
            EventSource::Command {} => &[],
            EventSource::Cron { .. } => &[Self::Cron],
            EventSource::Mqtt(_) => &[Self::Mqtt, Self::MessagingV3, Self::MessagingV2],
            EventSource::Nats { .. } => &[Self::MessagingV3, Self::MessagingV2],
            EventSource::Redis { .. } => &[Self::RedisV3, Self::RedisV1, Self::MessagingV3, Self::MessagingV2],
        }
    }

    /// Returns the name of the interface, or of the function if it is in none.
    pub fn export(self) -> &'static str {
        EXPORTS[self as usize]
    }

    /// Calls the handler, and waits for any tasks that it has spawned.
    ///
    /// # Errors
    /// Fails if the guest traps or its export has the wrong type.
    pub async fn call<T: CapabilitiesView>(
        self,
        store: &mut Store<T>,
        instance: Instance,
        event: Event<'_>,
    ) -> wasmtime::Result<Result<(), HandlerError>> {
        let mut index = instance.get_export_index(&mut *store, None, self.export());
        if !matches!(self, Self::Cron | Self::Mqtt) {
            index = instance.get_export_index(&mut *store, index.as_ref(), "handle-message");
        }
        let function = index.and_then(|index| instance.get_func(&mut *store, index));
        let function = function.ok_or_else(|| format_err!("{} is not a handler", self.export()))?;

        let plugin_error = |PluginError::Other(description)| HandlerError { description, is_permanent: false };
        let message = match event {
            Event::Tick(timestamp) => return call(store, function, (CronMetadata { timestamp },), plugin_error).await,
            Event::Message(message) => message.clone(),
        };
        match self {
            Self::Cron => Err(format_err!("a cron handler takes no message")),
            // The plugin's first release passed no topic.
            Self::Mqtt if function.ty(&*store).params().len() == 1 => {
                call(store, function, (message.payload,), plugin_error).await
            }
            Self::Mqtt => {
                call(store, function, (message.payload, MqttMetadata { topic: message.topic }), plugin_error).await
            }
            Self::RedisV1 => call(store, function, (message.payload,), transient::<outbound_redis::ErrorV1>).await,
            Self::RedisV3 => call(store, function, (message.payload,), transient::<outbound_redis::ErrorV3>).await,
            Self::MessagingV2 => {
                call(store, function, (v2::types::BrokerMessage::from(message),), transient::<String>).await
            }
            Self::MessagingV3 => {
                let host = store.data_mut().capabilities().state.container.host.clone();
                let message = v3::types::BrokerMessage::new(&mut *store, &host, message)?;
                let convert = |error| HandlerError {
                    is_permanent: matches!(error, v3::types::HandleMessageError::Reject),
                    ..transient(error)
                };
                call(store, function, (message,), convert).await
            }
        }
    }
}

fn transient<E: Debug>(error: E) -> HandlerError {
    HandlerError { description: format!("{error:?}"), is_permanent: false }
}

async fn call<T: Send, P, E>(
    store: &mut Store<T>,
    function: Func,
    params: P,
    convert: fn(E) -> HandlerError,
) -> wasmtime::Result<Result<(), HandlerError>>
where
    P: ComponentNamedList + Lower + 'static,
    E: Lift + 'static,
{
    let function = function.typed::<P, (Result<(), E>,)>(&*store)?;
    let run = store.run_concurrent(async move |accessor| {
        let (result,) = function.call_concurrent(accessor, params).await?;
        std::future::poll_fn(|context| accessor.poll_no_interesting_tasks(context)).await;
        Ok(result.map_err(convert))
    });
    run.await?
}
