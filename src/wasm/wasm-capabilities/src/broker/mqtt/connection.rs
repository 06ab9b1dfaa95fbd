//! One connection of a subscriber: it receives messages and keeps itself alive while a caller subscribes, publishes and stops.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use tokio::{
    io::AsyncRead,
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Client, KEEP_ALIVE_SECONDS_DEFAULT,
    filter::{Filter, route},
    ledger::Ledger,
    packet::{self, Accepted, FAILURE, Header, PINGREQ, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, SUBACK, Version},
};
use crate::broker::{
    BrokerError, Inbox, Message,
    heartbeat::{ReadTimeout, explain_timeout},
    wire::{self, Outbox, Socket},
};

/// The limit on a response to a request that is behind no backlog.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client waits for each response before its next request of the same type, so one ID suffices.
const SUBSCRIBE_ID: u16 = 1;
/// The IDs of unsubscriptions start here, and those of publications in the upper half.
const FIRST_UNSUBSCRIBE_ID: u16 = 2;
const PUBLISH_ID_BIT: u16 = 1 << 15;
/// A session that expires sooner does not outlast an outage that starts in the evening.
const SESSION_SECONDS_EXPECTED: u32 = 24 * 3600;

pub(super) struct Connection<'a> {
    /// One for each of `inboxes`.
    filters: &'a [Filter],
    pub inboxes: &'a [Inbox],
    pub ledger: &'a Arc<Ledger>,
    outbox: Outbox,
    version: Version,
    accepted: Accepted,
    keep_alive: Duration,
    progress: watch::Sender<Progress>,
    is_publishing: watch::Sender<bool>,
}

#[derive(Default)]
struct Progress {
    messages: u64,
    pings: u64,
    pongs: u64,
    /// Whether a message has had to wait for an inbox.
    has_backlog: bool,
    /// The packet ID and reason code of the latest response of each type.
    responses: BTreeMap<u8, (u16, u8)>,
}

/// The state in which a connection leaves its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// The broker keeps queueing for the next client.
    Kept,
    /// The session has no subscription and no message, and is deleted.
    Emptied,
}

impl<'a> Connection<'a> {
    pub fn new(client: &Client, filters: &'a [Filter], inboxes: &'a [Inbox], ledger: &'a Arc<Ledger>) -> Self {
        let outbox = Outbox::default();
        ledger.connect(outbox.clone(), client.accepted.is_resumed);
        let seconds =
            if client.keep_alive_seconds == 0 { KEEP_ALIVE_SECONDS_DEFAULT } else { client.keep_alive_seconds };
        Self {
            filters,
            inboxes,
            ledger,
            outbox,
            version: client.version,
            accepted: client.accepted,
            keep_alive: Duration::from_secs(seconds.into()),
            progress: watch::Sender::default(),
            is_publishing: watch::Sender::default(),
        }
    }

    /// Serves `socket` until `work` is done, and then disconnects.
    pub async fn run(
        &self,
        socket: Socket,
        work: impl Future<Output = Result<Ending, BrokerError>>,
    ) -> Result<Ending, BrokerError> {
        let (reader, mut writer) = tokio::io::split(socket);
        let result = tokio::select! {
            Err(error) = self.receive(reader) => Err(error),
            error = self.outbox.write_to(&mut writer) => Err(error),
            never = self.ping_periodically() => match never {},
            result = work => result,
        };
        self.ledger.disconnect();

        let ending = result?;
        wire::write(&mut writer, &self.version.disconnect(ending == Ending::Emptied)).await?;
        Ok(ending)
    }

    /// Subscribes to all filters. Returns the limits that the broker has imposed.
    pub async fn subscribe(&self) -> Result<Option<String>, BrokerError> {
        let mut limits = Vec::new();
        for (index, filter) in self.filters.iter().enumerate() {
            // Triggers with the same filter share a subscription.
            let same = self.filters.iter().enumerate().filter(|(_, other)| other.text == filter.text);
            let (first, qos) = same.fold((index, 0), |(first, qos), (at, other)| (first.min(at), other.qos.max(qos)));
            if first != index {
                continue;
            }

            let granted = self.subscribe_to(filter, qos).await?;
            if granted == 0 && qos > 0 {
                let reason =
                    "it grants only QoS 0, which loses messages; to accept that, set the trigger's qos to 0".to_owned();
                return Err(BrokerError::Rejected { operation: "the requested QoS", reason });
            }
            if granted < qos {
                limits.push(format!("it granted QoS {granted} instead of {qos}, so messages can be repeated"));
            }
            if filter.is_shared() && self.version == Version::V311 {
                let advice = "if no messages arrive, remove the prefix $share/GROUP/";
                limits.push(format!("it has only MQTT 3.1.1, which does not define shared subscriptions: {advice}"));
            }
        }
        if let Some(seconds) = self.accepted.session_seconds.filter(|seconds| *seconds < SESSION_SECONDS_EXPECTED)
            && self.filters.iter().any(|filter| filter.qos > 0)
        {
            limits.push(format!("it discards the queued messages of a client that is disconnected for {seconds} s"));
        }
        Ok((!limits.is_empty()).then(|| limits.join("; ")))
    }

    /// Waits until an inbox is full, so that responses arrive only as fast as the handlers make room.
    pub async fn backlogged(&self) {
        let _ = self.progress.subscribe().wait_for(|progress| progress.has_backlog).await.is_ok();
    }

    /// Returns the granted QoS.
    async fn subscribe_to(&self, filter: &Filter, qos: u8) -> Result<u8, BrokerError> {
        let has_identifier = self.filters.len() > 1 && self.accepted.has_subscription_identifiers;
        let identifier = has_identifier.then_some(filter.identifier);
        let packet = self.version.subscribe(SUBSCRIBE_ID, &filter.text, qos, identifier);
        let overdue = async {
            // The response may be behind a backlog, which the ping measures.
            self.round_trip().await;
            sleep(RESPONSE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            code = self.request(packet, SUBACK, SUBSCRIBE_ID) => match code {
                FAILURE.. => Err(packet::rejected("the subscription", code)),
                granted => Ok(granted),
            },
            () = overdue => Err(BrokerError::NoSubAck { timeout: RESPONSE_TIMEOUT, qos }),
        }
    }

    pub async fn unsubscribe(&self, filters: &[String]) {
        for (id, filter) in (FIRST_UNSUBSCRIBE_ID..PUBLISH_ID_BIT).zip(filters) {
            self.outbox.send(self.version.unsubscribe(id, filter));
        }
        if !filters.is_empty() {
            self.round_trip().await;
        }
    }

    /// Like [`Client::publish`]. Calls must not overlap.
    pub async fn publish(&self, message: &Message, qos: u8) -> Result<(), BrokerError> {
        // The session may still hold the ID of an interrupted publication, which would make the broker discard this one.
        let id = uuid::Uuid::new_v4().as_u128() as u16 | PUBLISH_ID_BIT;
        let packet = self.version.publish(id, message, qos);
        self.accepted.check_publication(&packet, qos)?;
        self.is_publishing.send_replace(true);
        let code = match qos {
            0 => {
                self.outbox.send(packet);
                self.round_trip().await;
                0
            }
            1 => self.request(packet, PUBACK, id).await,
            _ => match self.request(packet, PUBREC, id).await {
                code @ FAILURE.. => code,
                _ => self.request(packet::ack(PUBREL, id), PUBCOMP, id).await,
            },
        };
        self.is_publishing.send_replace(false);
        if code < FAILURE { Ok(()) } else { Err(packet::rejected("the message", code)) }
    }

    /// Waits for the running handlers, and until the broker has read their acknowledgements. The ledger must be revoked.
    pub async fn leave(&self) -> Ending {
        self.ledger.settled().await;
        let _ = timeout(RESPONSE_TIMEOUT, self.round_trip()).await;
        Ending::Kept
    }

    /// Returns the number of messages so far.
    pub fn received(&self) -> u64 {
        self.progress.borrow().messages
    }

    /// Waits until more than `count` messages have arrived.
    pub async fn receives_more_than(&self, count: u64) {
        let _ = self.progress.subscribe().wait_for(|progress| progress.messages > count).await.is_ok();
    }

    async fn receive(&self, mut reader: impl AsyncRead + Unpin) -> Result<Infallible, BrokerError> {
        let limit = self.keep_alive * 3 / 2;
        loop {
            let packet = timeout(limit, self.version.read(&mut reader)).await;
            match packet.map_err(|_| BrokerError::Unresponsive(limit))?? {
                Packet::Publish { header, message, identifiers, payload_bytes } => {
                    self.progress.send_modify(|progress| progress.messages += 1);
                    let inboxes = route(self.filters, &message.topic, &identifiers);
                    let mut payload = ReadTimeout::new(&mut reader);
                    self.deliver(&mut payload, header, message, payload_bytes, &inboxes)
                        .await
                        .map_err(explain_timeout)?;
                }
                Packet::Ack { kind: PUBREL, id, .. } => {
                    // The broker sends its next message only after this.
                    self.progress.send_modify(|progress| progress.messages += 1);
                    self.ledger.release(id);
                    self.outbox.send(packet::ack(PUBCOMP, id));
                }
                Packet::Ack { kind, id, code } => self.progress.send_modify(|progress| {
                    progress.responses.insert(kind, (id, code));
                }),
                Packet::PingResp => self.progress.send_modify(|progress| progress.pongs += 1),
                Packet::ConnAck { .. } => return Err(BrokerError::Protocol),
            }
        }
    }

    /// Reads a payload, and queues a copy of the message in each of `inboxes`, of which there is at least one.
    async fn deliver(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        header: Header,
        message: Message,
        payload_bytes: usize,
        inboxes: &[usize],
    ) -> Result<(), BrokerError> {
        if header.qos > 0 && self.ledger.is_revoked() {
            return wire::skip(reader, payload_bytes).await;
        }

        // This is polled only while an inbox is full.
        let is_publishing = || async {
            self.progress.send_modify(|progress| progress.has_backlog = true);
            // A handler that publishes waits for a response behind this message, and frees no capacity until then.
            let _ = self.is_publishing.subscribe().wait_for(|is_publishing| *is_publishing).await.is_ok();
        };
        let Some(first) = self.inboxes[inboxes[0]].read(reader, message, payload_bytes, is_publishing()).await? else {
            // Without an acknowledgement, the broker would send the oversized message after every reconnect.
            if header.qos > 0 {
                self.ledger.receive(header, &Message::default(), 0);
            }
            return Ok(());
        };
        let mut deliveries = vec![first];
        for &index in &inboxes[1..] {
            let Message { topic, payload, parent, .. } = &deliveries[0].message;
            let message = Message { topic: topic.clone(), parent: *parent, ..Message::default() };
            let copy =
                self.inboxes[index].read(&mut payload.as_slice(), message, payload_bytes, is_publishing()).await?;
            deliveries.extend(copy);
        }

        let mut tickets = Vec::new();
        if header.qos > 0 {
            tickets = self.ledger.receive(header, &deliveries[0].message, deliveries.len());
            deliveries.truncate(tickets.len());
        }
        for (mut delivery, &index) in deliveries.into_iter().zip(inboxes) {
            delivery.ticket = tickets.pop();
            self.inboxes[index].queue(delivery);
        }
        Ok(())
    }

    /// Sends `packet`, and returns the reason code of the response.
    async fn request(&self, packet: Vec<u8>, kind: u8, id: u16) -> u8 {
        self.progress.send_modify(|progress| {
            progress.responses.remove(&kind);
        });
        self.outbox.send(packet);

        let code = |progress: &Progress| progress.responses.get(&kind).filter(|it| it.0 == id).map(|it| it.1);
        let mut changes = self.progress.subscribe();
        let progress = changes.wait_for(|progress| code(progress).is_some()).await;
        progress.ok().and_then(|progress| code(&progress)).unwrap_or(FAILURE)
    }

    /// Waits until the broker has read everything that was sent. It may still send queued messages afterwards.
    pub async fn round_trip(&self) {
        let ping = self.ping();
        let _ = self.progress.subscribe().wait_for(|progress| progress.pongs >= ping).await.is_ok();
    }

    /// Returns the ping's number.
    fn ping(&self) -> u64 {
        self.progress.send_modify(|progress| progress.pings += 1);
        self.outbox.send(PINGREQ);
        self.progress.borrow().pings
    }

    async fn ping_periodically(&self) -> Infallible {
        loop {
            sleep(self.keep_alive / 2).await;
            self.ping();
        }
    }
}
