//! The connections that a container's message triggers need.

use std::fmt;

use component_base::SharedClock;
use spin_app::EventSource;

use super::{BrokerError, Inbox, mqtt, nats, queue_group::QueueGroup, redis, standby::Standby};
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
    /// Whether every replica is to receive each message.
    pub has_own_copy: bool,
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

    /// Returns the replica in the first Pod of a StatefulSet. In any other workload, it has the same [`Self::consumer`].
    pub(super) fn first(&self) -> Self {
        Self { stable_name: self.stable_name.as_ref().map(|_| format!("{}-0", self.workload)), ..self.clone() }
    }
}

/// Collects a container's message triggers. Those with one MQTT client ID share a [`Subscription`].
pub struct Subscriptions<'a> {
    replica: &'a Replica,
    context: &'a ContainerContext<'a>,
    mqtt: Vec<mqtt::Triggers>,
    /// The triggers of each entry of `mqtt`.
    mqtt_members: Vec<Vec<usize>>,
    others: Vec<(Protocol, Vec<usize>)>,
    /// The type, component and filter of each trigger.
    added: Vec<String>,
}

/// A connection to a broker. `Display` gives its topics and broker.
pub struct Subscription(Protocol);

enum Protocol {
    Mqtt(Box<mqtt::Subscription>),
    Nats(nats::Subscription, Option<Box<QueueGroup>>),
    Redis(redis::Subscription, Option<Box<Standby>>),
}

impl<'a> Subscriptions<'a> {
    /// Starts without triggers.
    pub fn new(replica: &'a Replica, context: &'a ContainerContext<'a>) -> Self {
        Self { replica, context, mqtt: Vec::new(), mqtt_members: Vec::new(), others: Vec::new(), added: Vec::new() }
    }

    /// Validates and adds `source`, whose templates are resolved. Returns its topic filter, or `None` if it is not a broker.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn add<'s>(&mut self, source: &'s EventSource, component: &str) -> Result<Option<&'s str>, BrokerError> {
        let Self { replica, context, .. } = *self;
        let Some(filter) = source.filter() else { return Ok(None) };
        let index = self.added.len();

        // The name stays the same when other triggers are added or removed.
        let trigger = format!("{} {component} {filter}", source.type_name());
        let twins = self.added.iter().filter(|other| **other == trigger).count();
        let name = format!("{twins} {trigger}");
        self.added.push(trigger);

        match source {
            EventSource::Mqtt(source) => {
                let position = mqtt::Triggers::add(&mut self.mqtt, source, component, index, replica)?;
                self.mqtt_members.resize_with(self.mqtt.len(), Vec::new);
                self.mqtt_members[position].push(index);
            }
            EventSource::Nats { address, subject, queue_group } => {
                let subscription = nats::Subscription::new(address, subject, queue_group)?;
                let needs_group = queue_group.is_empty() && !replica.has_own_copy;
                let group = needs_group.then(|| QueueGroup::new(context, replica, &name).into());
                self.others.push((Protocol::Nats(subscription, group), vec![index]));
            }
            EventSource::Redis { address, channel } => {
                let subscription = redis::Subscription::new(address, channel)?;
                let standby = (!replica.has_own_copy)
                    .then(|| Standby::new(context, replica, name, subscription.to_string()).into());
                self.others.push((Protocol::Redis(subscription, standby), vec![index]));
            }
            EventSource::Command {} | EventSource::Cron { .. } => {}
        }
        Ok(Some(filter))
    }

    /// Returns each subscription with its triggers, which are numbered in the order in which they were added.
    pub fn finish(self) -> Vec<(Subscription, Vec<usize>)> {
        let mqtt = mqtt::Triggers::into_subscriptions(self.mqtt, self.replica, self.context);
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
            Protocol::Nats(subscription, Some(group)) => group.run(subscription, &inboxes[0]).await,
            Protocol::Nats(subscription, None) => subscription.run(&inboxes[0]).await,
            Protocol::Redis(subscription, Some(standby)) => standby.run(subscription, &inboxes[0]).await,
            Protocol::Redis(subscription, None) => subscription.run(&inboxes[0]).await,
        }
    }

    /// Leaves the unhandled messages that the broker still has to another replica or, with `has_successor`, to this container's next
    /// start. This follows the last [`Self::run`].
    pub async fn release(&self, has_successor: bool) {
        match &self.0 {
            Protocol::Mqtt(subscription) => subscription.release(has_successor).await,
            Protocol::Redis(_, Some(standby)) => standby.release(has_successor).await,
            Protocol::Redis(_, None) | Protocol::Nats(..) => {}
        }
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Protocol::Mqtt(subscription) => subscription.fmt(formatter),
            Protocol::Nats(subscription, _) => subscription.fmt(formatter),
            Protocol::Redis(subscription, _) => subscription.fmt(formatter),
        }
    }
}
