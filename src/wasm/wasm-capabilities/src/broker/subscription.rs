//! The connections that a container's message triggers need.

use std::fmt;

use component_base::SharedClock;
use spin_app::EventSource;

use super::{BrokerError, Inbox, mqtt, nats, redis};
use crate::ContainerContext;

/// Identifies a container within its workload.
#[derive(Debug, Clone)]
pub struct Replica {
    /// The name of the Deployment or other workload.
    pub workload: String,
    /// The container's name.
    pub container: String,
    /// Differs between Pods of different templates.
    pub revision: String,
    /// The node, if the Pod belongs to a DaemonSet.
    pub node: Option<String>,
    /// The Pod's name, if its replacement has the same one, as in a StatefulSet.
    pub stable_name: Option<String>,
    /// The node's clock.
    pub clock: SharedClock,
}

impl Replica {
    /// Identifies the containers of the workload that can stand in for this one.
    pub(super) fn consumer(&self) -> String {
        match self.node.as_ref().or(self.stable_name.as_ref()) {
            Some(instance) => format!("{}@{instance}", self.container),
            None => self.container.clone(),
        }
    }
}

/// Collects a container's message triggers. Those with one MQTT client ID share a [`Subscription`].
#[derive(Default)]
pub struct Subscriptions {
    mqtt: Vec<mqtt::Triggers>,
    /// The triggers of each entry of `mqtt`.
    mqtt_members: Vec<Vec<usize>>,
    others: Vec<(Protocol, Vec<usize>)>,
    count: usize,
}

/// A connection to a broker. `Display` gives its topics and broker.
pub struct Subscription(Protocol);

enum Protocol {
    Mqtt(Box<mqtt::Subscription>),
    Nats(nats::Subscription),
    Redis(redis::Subscription),
}

impl Subscriptions {
    /// Validates and adds `source`, whose templates are resolved. Returns its topic filter, or `None` if it is not a broker.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn add<'a>(&mut self, source: &'a EventSource, component: &str) -> Result<Option<&'a str>, BrokerError> {
        let index = self.count;
        let filter = match source {
            EventSource::Mqtt(source) => {
                let position = mqtt::Triggers::add(&mut self.mqtt, source, component, index)?;
                self.mqtt_members.resize_with(self.mqtt.len(), Vec::new);
                self.mqtt_members[position].push(index);
                &source.topic
            }
            EventSource::Nats { address, subject, queue_group } => {
                self.others
                    .push((Protocol::Nats(nats::Subscription::new(address, subject, queue_group)?), vec![index]));
                subject
            }
            EventSource::Redis { address, channel } => {
                self.others.push((Protocol::Redis(redis::Subscription::new(address, channel)?), vec![index]));
                channel
            }
            EventSource::Command {} | EventSource::Cron { .. } => return Ok(None),
        };
        self.count += 1;
        Ok(Some(filter))
    }

    /// Returns each subscription with its triggers, which are numbered in the order in which they were added.
    pub fn finish(self, replica: &Replica, context: &ContainerContext<'_>) -> Vec<(Subscription, Vec<usize>)> {
        let mqtt = mqtt::Triggers::into_subscriptions(self.mqtt, replica, context);
        let mqtt = mqtt.into_iter().map(|subscription| Protocol::Mqtt(subscription.into())).zip(self.mqtt_members);
        mqtt.chain(self.others).map(|(protocol, members)| (Subscription(protocol), members)).collect()
    }
}

impl Subscription {
    /// Connects, and delivers messages until the inboxes are stopped. There is one for each of the subscription's triggers.
    ///
    /// # Errors
    /// Fails if the connection does. The caller reconnects.
    pub async fn run(&self, inboxes: &[Inbox]) -> Result<(), BrokerError> {
        match &self.0 {
            Protocol::Mqtt(subscription) => subscription.run(inboxes).await,
            Protocol::Nats(subscription) => subscription.run(&inboxes[0]).await,
            Protocol::Redis(subscription) => subscription.run(&inboxes[0]).await,
        }
    }

    /// Leaves the unhandled messages that the broker still has to another replica or, with `has_successor`, to this container's next
    /// start. This follows the last [`Self::run`].
    pub async fn release(&self, has_successor: bool) {
        if let Protocol::Mqtt(subscription) = &self.0 {
            subscription.release(has_successor).await;
        }
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Protocol::Mqtt(subscription) => subscription.fmt(formatter),
            Protocol::Nats(subscription) => subscription.fmt(formatter),
            Protocol::Redis(subscription) => subscription.fmt(formatter),
        }
    }
}
