//! Versions 0.2 and 0.3 of `wasmcloud:messaging`. In 0.3, calls are async and bodies are streams.

use std::{
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::sync::oneshot;
use wasmtime::{
    AsContextMut, StoreContextMut,
    component::{Accessor, Source, StreamConsumer, StreamReader, StreamResult},
};

pub(crate) use super::bindings::wasmcloud::{messaging0_2_0 as v2, messaging0_3_0 as v3};
use super::{Error, Messaging};
use crate::{
    CapabilitiesCtxView, HasCapabilities, Host, Outcome,
    broker::{BrokerError, MESSAGE_BYTES_MAX, Message},
    charge::Charge,
    configured,
    database::{Batch, row_stream},
};

impl From<Message> for v2::types::BrokerMessage {
    fn from(message: Message) -> Self {
        Self { subject: message.topic, body: message.payload, reply_to: message.reply_to }
    }
}

impl v3::types::BrokerMessage {
    pub(crate) fn new(store: impl AsContextMut, host: &Arc<dyn Host>, message: Message) -> wasmtime::Result<Self> {
        let batch = Batch { charge: Charge::of(host, message.payload.len())?, rows: message.payload };
        let body = StreamReader::new(store, row_stream(futures::stream::iter([batch])))?;
        Ok(Self { subject: message.topic, body, reply_to: message.reply_to })
    }
}

impl From<Error> for v3::types::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Broker(BrokerError::Invalid(_)) => Self::SubjectInvalid,
            Error::Broker(BrokerError::Timeout) => Self::Timeout,
            Error::Broker(BrokerError::Closed | BrokerError::Io(_)) => Self::BrokerUnavailable,
            Error::Broker(BrokerError::TooLarge(_)) => Self::MessageTooLarge,
            Error::Broker(BrokerError::TooManyConnections | BrokerError::Memory(_)) => Self::QuotaExceeded,
            error => Self::Other(error.to_string()),
        }
    }
}

impl v2::types::Host for CapabilitiesCtxView<'_> {}

impl v2::consumer::Host for CapabilitiesCtxView<'_> {
    async fn request(
        &mut self,
        subject: String,
        body: Vec<u8>,
        timeout_ms: u32,
    ) -> Outcome<v2::types::BrokerMessage, String> {
        let reply = configured(&self.state.container.messaging)?.request(subject, body, Some(timeout_ms)).await;
        Ok(reply.map(Into::into).map_err(|error| error.to_string()))
    }

    async fn publish(&mut self, message: v2::types::BrokerMessage) -> Outcome<(), String> {
        let message =
            Message { topic: message.subject, payload: message.body, reply_to: message.reply_to, parent: None };
        Ok(configured(&self.state.container.messaging)?.publish(message).await.map_err(|error| error.to_string()))
    }
}

impl v3::types::Host for CapabilitiesCtxView<'_> {}

impl v3::consumer::Host for CapabilitiesCtxView<'_> {}

impl<T: 'static> v3::consumer::HostWithStore<T> for HasCapabilities {
    async fn request(
        store: &Accessor<T, Self>,
        subject: String,
        body: StreamReader<u8>,
        timeout_ms: Option<u32>,
    ) -> Outcome<v3::types::BrokerMessage, v3::types::Error> {
        let (messaging, payload) = read_body(store, body).await?;
        match messaging.request(subject, payload, timeout_ms).await {
            Ok(reply) => store.with(|access| v3::types::BrokerMessage::new(access, &messaging.host, reply)).map(Ok),
            Err(error) => Ok(Err(error.into())),
        }
    }

    async fn publish(store: &Accessor<T, Self>, message: v3::types::BrokerMessage) -> Outcome<(), v3::types::Error> {
        let (messaging, payload) = read_body(store, message.body).await?;
        let message = Message { topic: message.subject, payload, reply_to: message.reply_to, parent: None };
        Ok(messaging.publish(message).await.map_err(Into::into))
    }
}

/// Stops one byte past the limit, for which the client then rejects the message.
async fn read_body<T: 'static>(
    store: &Accessor<T, HasCapabilities>,
    body: StreamReader<u8>,
) -> wasmtime::Result<(Arc<Messaging>, Vec<u8>)> {
    let messaging = store.with(|mut access| configured(&access.get().state.container.messaging).cloned())?;
    let (result, bytes) = oneshot::channel();
    let collector = BodyCollector { bytes: Vec::new(), charge: Charge::new(&messaging.host), result: Some(result) };

    store.with(|access| body.pipe(access, collector))?;
    Ok((messaging, bytes.await?))
}

/// wasmtime drops it at the end of the stream.
struct BodyCollector {
    bytes: Vec<u8>,
    charge: Charge,
    result: Option<oneshot::Sender<Vec<u8>>>,
}

impl<T> StreamConsumer<T> for BodyCollector {
    type Item = u8;

    fn poll_consume(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        store: StoreContextMut<'_, T>,
        source: Source<'_, u8>,
        _finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let mut source = source.as_direct(store);
        let length = source.remaining()?.len().min(MESSAGE_BYTES_MAX + 1 - self.bytes.len());
        self.charge.grow(length)?;
        self.bytes.extend(&source.remaining()?[..length]);
        source.mark_read(length);

        Poll::Ready(Ok(if self.bytes.len() > MESSAGE_BYTES_MAX {
            StreamResult::Dropped
        } else {
            StreamResult::Completed
        }))
    }
}

impl Drop for BodyCollector {
    fn drop(&mut self) {
        if let Some(result) = self.result.take() {
            // The guest may have cancelled its call.
            let _ = result.send(mem::take(&mut self.bytes));
        }
    }
}
