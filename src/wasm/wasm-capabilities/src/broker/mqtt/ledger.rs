//! The unacknowledged messages of one session.
//!
//! Acknowledgements are sent in the order of receipt (MQTT-4.6.0-2 and -3), whatever the order in which handlers finish. The exception
//! is a deferred message, which could otherwise hold the broker's whole window for the length of an outage.
//!
//! A ledger outlasts a connection. A message that the broker sends again is recognized, and is not handled twice.

use std::{
    collections::{HashMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use super::packet::{self, Header, PUBACK, PUBREC};
use crate::broker::{Message, wire::Outbox};

pub(super) struct Ledger {
    state: Mutex<State>,
    ownership: watch::Sender<Ownership>,
    /// The tickets that are not deferred.
    tickets: TaskTracker,
}

/// Whether this replica is to handle the messages that it has received.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    Assigned,
    /// The connection was closed, possibly because another replica has connected.
    InDoubt,
    /// The messages are left to the session's next holder. This is final.
    Revoked,
}

#[derive(Default)]
struct State {
    outbox: Outbox,
    /// By packet ID.
    receipts: HashMap<u16, Receipt>,
    /// The packet IDs and serial numbers of this connection's unacknowledged messages, in the order of receipt.
    queue: VecDeque<(u16, u64)>,
    next_serial: u64,
}

struct Receipt {
    /// Distinguishes the messages that have had one packet ID.
    serial: u64,
    qos: u8,
    digest: u64,
    unfinished_handlers: usize,
    is_deferred: bool,
    position: Position,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Queued,
    /// The message has left the queue unacknowledged, since it is deferred.
    Overtaken,
    /// A `PUBREC` was sent. The packet ID is in use until the broker's `PUBREL`.
    Received,
    /// The message arrived on an earlier connection, and can be acknowledged only once it arrives again.
    Disconnected,
}

/// One handler's share of a message. Dropping it leaves the message with the broker.
pub(crate) struct Ticket {
    ledger: Arc<Ledger>,
    id: u16,
    serial: u64,
    is_acknowledged: bool,
    active: Mutex<Option<TaskTrackerToken>>,
}

impl Ledger {
    pub fn new() -> Arc<Self> {
        let tickets = TaskTracker::new();
        tickets.close();
        Arc::new(Self { state: Mutex::default(), ownership: watch::Sender::new(Ownership::Assigned), tickets })
    }

    /// Sends further acknowledgements to `outbox`. Without `is_resumed`, the broker has lost the session and will repeat nothing.
    pub fn connect(&self, outbox: Outbox, is_resumed: bool) {
        let mut state = self.state.lock();
        state.outbox = outbox;
        if !is_resumed {
            state.receipts.clear();
        }
    }

    pub fn disconnect(&self) {
        let mut state = self.state.lock();
        state.queue.clear();
        state.receipts.retain(|_, receipt| {
            let was_not_repeated =
                std::mem::replace(&mut receipt.position, Position::Disconnected) == Position::Disconnected;
            receipt.unfinished_handlers > 0 || !was_not_repeated
        });
    }

    pub fn set_ownership(&self, new: Ownership) {
        self.ownership.send_modify(|ownership| {
            if *ownership != Ownership::Revoked {
                *ownership = new;
            }
        });
    }

    pub fn is_revoked(&self) -> bool {
        *self.ownership.borrow() == Ownership::Revoked
    }

    /// Records a message of QoS 1 or 2. Returns a ticket for each of its `handlers`, or none if they have received it before.
    pub fn receive(self: &Arc<Self>, header: Header, message: &Message, handlers: usize) -> Vec<Ticket> {
        let Header { id, qos, is_repeated } = header;
        let mut hasher = DefaultHasher::new();
        (&message.topic, &message.payload).hash(&mut hasher);
        let digest = hasher.finish();

        let state = &mut *self.state.lock();
        // A broker that restarts from an old snapshot reuses packet IDs, so the ID alone proves nothing.
        let known = state.receipts.get_mut(&id).filter(|known| known.digest == digest && (is_repeated || qos == 2));
        if let Some(receipt) = known {
            if matches!(receipt.position, Position::Disconnected | Position::Received) {
                receipt.position = Position::Queued;
                state.queue.push_back((id, receipt.serial));
                state.advance();
            }
            return Vec::new();
        }

        let serial = state.next_serial;
        state.next_serial += 1;
        let position = Position::Queued;
        state
            .receipts
            .insert(id, Receipt { serial, qos, digest, unfinished_handlers: handlers, is_deferred: false, position });
        state.queue.push_back((id, serial));
        state.advance();

        let ticket = |_| Ticket {
            ledger: self.clone(),
            id,
            serial,
            is_acknowledged: false,
            active: Mutex::new(Some(self.tickets.token())),
        };
        (0..handlers).map(ticket).collect()
    }

    /// Records a `PUBREL`.
    pub fn release(&self, id: u16) {
        self.state.lock().receipts.remove(&id);
    }

    /// Waits until every ticket so far has been acknowledged, deferred or dropped.
    pub async fn settled(&self) {
        self.tickets.wait().await;
    }

    pub fn is_settled(&self) -> bool {
        self.tickets.is_empty()
    }

    /// Whether the broker has a message that was received, but neither handled nor parked.
    pub fn has_leftovers(&self) -> bool {
        self.state.lock().receipts.values().any(|receipt| receipt.unfinished_handlers > 0)
    }
}

impl State {
    fn receipt(&mut self, id: u16, serial: u64) -> Option<&mut Receipt> {
        self.receipts.get_mut(&id).filter(|receipt| receipt.serial == serial)
    }

    /// Acknowledges the finished messages at the front of the queue.
    fn advance(&mut self) {
        while let Some(&(id, serial)) = self.queue.front() {
            match self.receipt(id, serial) {
                Some(receipt) if receipt.unfinished_handlers == 0 => self.acknowledge(id),
                Some(receipt) if receipt.is_deferred => receipt.position = Position::Overtaken,
                Some(_) => return,
                None => {}
            }
            self.queue.pop_front();
        }
    }

    fn acknowledge(&mut self, id: u16) {
        if let Some(receipt) = self.receipts.get_mut(&id).filter(|receipt| receipt.qos == 2) {
            receipt.position = Position::Received;
            self.outbox.send(packet::ack(PUBREC, id));
        } else {
            // The broker may now give the ID to another message with the same content.
            self.receipts.remove(&id);
            self.outbox.send(packet::ack(PUBACK, id));
        }
    }
}

impl Ticket {
    pub async fn is_assigned(&self) -> bool {
        let mut ownership = self.ledger.ownership.subscribe();
        let is_assigned = (ownership.wait_for(|ownership| *ownership != Ownership::InDoubt).await)
            .is_ok_and(|ownership| *ownership == Ownership::Assigned);
        // Without a receipt, the broker may have lost its copy.
        is_assigned || self.ledger.state.lock().receipt(self.id, self.serial).is_none()
    }

    pub async fn revoked(&self) {
        // The sender lives as long as the ticket.
        let _ = self.ledger.ownership.subscribe().wait_for(|ownership| *ownership == Ownership::Revoked).await.is_ok();
    }

    pub fn defer(&self) {
        let mut state = self.ledger.state.lock();
        if let Some(receipt) = state.receipt(self.id, self.serial) {
            receipt.is_deferred = true;
            state.advance();
        }
        *self.active.lock() = None;
    }

    pub fn acknowledge(mut self) {
        self.is_acknowledged = true;
        let mut state = self.ledger.state.lock();
        let Some(receipt) = state.receipt(self.id, self.serial) else { return };
        receipt.unfinished_handlers -= 1;
        if receipt.unfinished_handlers == 0 && receipt.position == Position::Overtaken {
            state.acknowledge(self.id);
        } else {
            state.advance();
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_acknowledged {
            self.defer();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn connected(ledger: &Ledger, is_resumed: bool) -> Outbox {
        let outbox = Outbox::default();
        ledger.disconnect();
        ledger.connect(outbox.clone(), is_resumed);
        outbox
    }

    fn receive(ledger: &Arc<Ledger>, id: u16, qos: u8, is_repeated: bool, payload: &str) -> Option<Ticket> {
        let message = Message { payload: payload.into(), ..Message::default() };
        ledger.receive(Header { id, qos, is_repeated }, &message, 1).pop()
    }

    fn acknowledged(outbox: &Outbox) -> Vec<u16> {
        outbox.take().chunks(4).map(|packet| u16::from_be_bytes([packet[2], packet[3]])).collect()
    }

    proptest! {
        #[test]
        fn each_message_is_handled_once_and_acknowledged_in_order(
            finishing_order in Just((0..20).collect::<Vec<usize>>()).prop_shuffle(),
            reconnects in prop::collection::vec(any::<bool>(), 20),
            qos in 1..=2_u8,
        ) {
            let ledger = Ledger::new();
            let mut outbox = connected(&ledger, false);
            let mut tickets: Vec<_> = (0..20).map(|id| receive(&ledger, id, qos, false, "21.5")).collect();

            let mut sent = Vec::new();
            for (index, reconnects) in finishing_order.into_iter().zip(reconnects) {
                if reconnects {
                    outbox = connected(&ledger, true);
                    for id in sent.len() as u16..20 {
                        prop_assert!(receive(&ledger, id, qos, true, "21.5").is_none());
                    }
                }
                tickets[index].take().unwrap().acknowledge();
                sent.extend(acknowledged(&outbox));
                prop_assert_eq!(sent.len(), tickets.iter().take_while(|ticket| ticket.is_none()).count());
            }
            prop_assert_eq!(sent, (0..20).collect::<Vec<u16>>());
        }
    }

    #[test]
    fn deferred_and_dropped_messages_hold_up_no_acknowledgement() {
        let ledger = Ledger::new();
        let outbox = connected(&ledger, false);
        let [deferred, dropped, handled] = [1, 2, 3].map(|id| receive(&ledger, id, 1, false, "").unwrap());

        handled.acknowledge();
        deferred.defer();
        drop(dropped);
        assert_eq!(acknowledged(&outbox), [3]);
        deferred.acknowledge();
        assert_eq!(acknowledged(&outbox), [1]);
        assert!(ledger.has_leftovers());
    }

    #[test]
    fn reused_packet_id_is_a_new_message() {
        for (is_resumed, is_repeated, payload) in [(false, true, "a"), (true, false, "a"), (true, true, "b")] {
            let ledger = Ledger::new();
            let first = receive(&ledger, 1, 1, false, "a").unwrap();
            let outbox = connected(&ledger, is_resumed);

            let second = receive(&ledger, 1, 1, is_repeated, payload).expect("a new message");
            first.acknowledge();
            assert!(acknowledged(&outbox).is_empty());
            second.acknowledge();
            assert_eq!(acknowledged(&outbox), [1]);
        }
    }
}
