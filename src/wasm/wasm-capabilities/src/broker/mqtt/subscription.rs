//! An MQTT subscription that loses no message of QoS 1 or 2.
//!
//! The session is persistent and its client ID stable, so the broker sends unacknowledged messages again after a restart of either
//! side. A replacement Pod has another ID, and brokers do not move queued messages between the members of a shared subscription.
//! A subscriber that stops therefore first handles everything in its session, and another replica drains the session if it is
//! killed before that.

use std::{convert::Infallible, time::Duration};

use sha2::{Digest, Sha256};
use spin_app::MqttSource;
use tokio::{
    io::AsyncRead,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    Client, KEEP_ALIVE_SECONDS_DEFAULT, Options, client_id, is_valid_string,
    packet::{self, FAILURE, PINGREQ, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, SUBACK, Version},
};
use crate::broker::{
    BrokerError, Inbox, SessionId,
    inbox::Acknowledgement,
    wire::{self, Outbox},
};

const SHARED_PREFIX: &str = "$share/";
const SESSION_SECONDS: u32 = 3600;
/// Shorter, because some brokers keep assigning messages to a member that will never return.
const SHARED_SESSION_SECONDS: u32 = 300;
/// How long a stopping subscriber that stays subscribed tries to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Subscription {
    pub options: Options,
    pub filter: String,
    pub shared_session: Option<SessionId>,
    qos: u8,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Subscribes, and runs until the inbox is stopped.
    Owner,
    /// Unsubscribes at once, and runs until the session is empty.
    Drainer,
}

/// The state of one connection.
struct Session<'a> {
    inbox: &'a Inbox,
    outbox: Outbox,
    version: Version,
    keep_alive: Duration,
    progress: watch::Sender<Progress>,
}

#[derive(Default)]
struct Progress {
    messages: u64,
    unanswered_pings: u64,
}

impl Subscription {
    pub fn new(source: &MqttSource, identity: &str) -> Result<Self, BrokerError> {
        let MqttSource { address, username, password, keep_alive_interval, topic, qos } = source;
        let invalid =
            |key: &str, value: &str, rule: &str| BrokerError::Invalid(format!("invalid {key} {value:?}: {rule}"));
        if !is_valid_filter(topic) {
            return Err(invalid("topic", topic, "a wildcard is a whole level, and # is the last one"));
        }
        let qos = match qos.as_str() {
            "0" => 0,
            "1" | "" => 1,
            "2" => 2,
            _ => return Err(invalid("qos", qos, "expected 0, 1 or 2")),
        };

        // A session keeps its subscriptions, so another filter needs another session.
        let digest = Sha256::digest(format!("{identity} {topic}"));
        let session = *digest.first_chunk().expect("it has 32 bytes");
        let mut options = Options::new(address, username, password, session)?;
        if !keep_alive_interval.is_empty() {
            options.keep_alive_seconds = (keep_alive_interval.parse())
                .map_err(|_| invalid("keep_alive_interval", keep_alive_interval, "expected up to 65535 seconds"))?;
        }
        if qos > 0 {
            options.session_seconds =
                if topic.starts_with(SHARED_PREFIX) { SHARED_SESSION_SECONDS } else { SESSION_SECONDS };
        }

        let is_shared = qos > 0 && topic.starts_with(SHARED_PREFIX) && options.client_id == client_id(session);
        Ok(Self { options, filter: topic.clone(), shared_session: is_shared.then_some(session), qos })
    }

    /// A subscriber that is already stopping still connects, for the messages in its session.
    pub async fn run(&self, inbox: &Inbox) -> Result<(), BrokerError> {
        self.connect(&self.options, Role::Owner, inbox).await
    }

    pub async fn drain(&self, session: SessionId, inbox: &Inbox) -> Result<(), BrokerError> {
        self.connect(&Options { client_id: client_id(session), ..self.options.clone() }, Role::Drainer, inbox).await
    }

    async fn connect(&self, options: &Options, role: Role, inbox: &Inbox) -> Result<(), BrokerError> {
        let Client { socket, version, keep_alive_seconds } = Client::connect(&*inbox.host, options).await?;
        let (reader, mut writer) = tokio::io::split(socket);
        let seconds = if keep_alive_seconds == 0 { KEEP_ALIVE_SECONDS_DEFAULT } else { keep_alive_seconds };
        let keep_alive = Duration::from_secs(seconds.into());
        let session =
            Session { inbox, outbox: Outbox::default(), version, keep_alive, progress: watch::Sender::default() };
        if role == Role::Owner {
            session.outbox.send(version.subscribe(&self.filter, self.qos));
        }

        let has_unsubscribed = tokio::select! {
            Err(error) = session.receive(reader) => return Err(error),
            error = session.outbox.write_to(&mut writer) => return Err(error),
            never = session.ping_periodically() => match never {},
            has_unsubscribed = session.stop(&self.filter, role) => has_unsubscribed,
        };
        wire::write(&mut writer, &version.disconnect(has_unsubscribed)).await
    }
}

impl Session<'_> {
    async fn receive(&self, mut reader: impl AsyncRead + Unpin) -> Result<Infallible, BrokerError> {
        loop {
            match timeout(self.keep_alive * 2, self.version.read(&mut reader)).await?? {
                Packet::Publish { message, qos, id, payload_bytes } => {
                    self.progress.send_modify(|progress| progress.messages += 1);
                    let packet = packet::ack(if qos == 1 { PUBACK } else { PUBREC }, id);
                    let acknowledgement = (qos > 0).then(|| Acknowledgement { outbox: self.outbox.clone(), packet });
                    self.inbox.receive(&mut reader, message, payload_bytes, acknowledgement).await?;
                }
                Packet::Ack { kind: SUBACK, code: code @ FAILURE.., .. } => {
                    return Err(packet::rejected("the subscription", code));
                }
                Packet::Ack { kind: SUBACK, .. } => self.inbox.observer.subscribed(),
                Packet::Ack { kind: PUBREL, id, .. } => {
                    // The broker sends its next message only after this.
                    self.progress.send_modify(|progress| progress.messages += 1);
                    self.outbox.send(packet::ack(PUBCOMP, id));
                }
                Packet::Ack { .. } => {}
                Packet::PingResp => {
                    self.progress.send_modify(|progress| {
                        progress.unanswered_pings = progress.unanswered_pings.saturating_sub(1)
                    });
                }
                Packet::ConnAck { .. } => return Err(BrokerError::Protocol),
            }
        }
    }

    fn ping(&self) {
        self.progress.send_modify(|progress| progress.unanswered_pings += 1);
        self.outbox.send(PINGREQ);
    }

    async fn ping_periodically(&self) -> Infallible {
        loop {
            sleep(self.keep_alive * 3 / 4).await;
            self.ping();
        }
    }

    /// Waits for the owner's stop, and returns whether it must unsubscribe.
    async fn owner_stopped(&self, filter: &str) -> bool {
        self.inbox.stop.cancelled().await;

        // A session that stays subscribed collects messages for the container's next start. One in a group would take them from
        // the other members, and one of MQTT 3.1.1 would never expire.
        (filter.starts_with(SHARED_PREFIX) || self.version == Version::V311) && !self.inbox.observer.has_successor()
    }

    /// Waits until the session is stopped and empty. Returns whether it has unsubscribed.
    async fn stop(&self, filter: &str, role: Role) -> bool {
        let unsubscribes = role == Role::Drainer || self.owner_stopped(filter).await;
        if unsubscribes {
            self.outbox.send(self.version.unsubscribe(filter));
        }

        // The session is empty if nothing arrives between the last acknowledgement and the response to a later ping.
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let before = self.progress.borrow().messages;
            self.inbox.emptied().await;
            self.ping();
            let _ = self.progress.subscribe().wait_for(|progress| progress.unanswered_pings == 0).await;
            if self.progress.borrow().messages == before || !unsubscribes && Instant::now() >= deadline {
                return unsubscribes;
            }
        }
    }
}

fn is_valid_filter(filter: &str) -> bool {
    let before_hash = if filter == "#" { "" } else { filter.strip_suffix("/#").unwrap_or(filter) };
    is_valid_string(filter) && before_hash.split('/').all(|level| level == "+" || !level.contains(['+', '#']))
}
