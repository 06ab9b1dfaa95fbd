//! The triggers other than HTTP, whose keys manifests, locked applications and Pod annotations share.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::{AppError, CronSchedule, DayMatch};

/// Each holds a connection or a timer.
pub(crate) const TRIGGERS_MAX: usize = 64;

const TYPES: [&str; 5] = ["command", "cron", "mqtt", "nats", "redis"];
/// The keys that Spin expects in `[application.trigger.TYPE]`.
const APPLICATION_KEYS: [&str; 4] = ["address", "username", "password", "keep_alive_interval"];

pub(crate) type Table = Map<String, Value>;

/// A trigger other than HTTP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventTrigger {
    /// The ID of the component that handles the events.
    pub component: String,
    /// The origin of the events.
    pub source: EventSource,
}

/// The origin of a trigger's events. Every string is a [`Template`](crate::Template).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
pub enum EventSource {
    /// The start of the container.
    Command {},
    /// A timer.
    Cron {
        /// A [`CronSchedule`].
        cron_expression: String,
    },
    /// An MQTT subscription.
    Mqtt(MqttSource),
    /// A core NATS subscription.
    Nats {
        /// The server's URL, with any credentials.
        address: String,
        /// The subject, which may have wildcards.
        subject: String,
        /// Subscribers in one group share the messages. Empty for no group.
        #[serde(default)]
        queue_group: String,
    },
    /// A Redis Pub/Sub channel.
    Redis {
        /// The server's URL, with any credentials.
        address: String,
        /// The channel's name.
        channel: String,
    },
}

/// The settings of an MQTT trigger. An empty string selects the default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MqttSource {
    /// The broker's URL.
    pub address: String,
    /// Replaces the user in `address`.
    #[serde(default)]
    pub username: String,
    /// Replaces the password in `address`.
    #[serde(default)]
    pub password: String,
    /// In seconds.
    #[serde(default, deserialize_with = "string_or_number")]
    pub keep_alive_interval: String,
    /// The topic filter.
    pub topic: String,
    /// The maximum QoS, from 0 to 2.
    #[serde(default, deserialize_with = "string_or_number")]
    pub qos: String,
}

fn string_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        Value::Number(number) => Ok(number.to_string()),
        _ => Err(serde::de::Error::custom("expected a string or a number")),
    }
}

impl EventSource {
    /// Parses the value of the Pod annotation `key`.
    ///
    /// # Errors
    /// Fails if it is not a list of valid triggers.
    pub fn parse_list(key: &str, yaml: &str) -> Result<Vec<Self>, AppError> {
        let invalid = |problem: &dyn std::fmt::Display| AppError::invalid("annotation", key, problem);
        let sources: Vec<Self> = yaml::from_str(yaml).map_err(|error| invalid(&error))?;
        if sources.len() > TRIGGERS_MAX {
            return Err(invalid(&AppError::TooManyTriggers));
        }
        if sources.contains(&Self::Command {}) {
            return Err(invalid(&"a command needs no trigger"));
        }
        sources.iter().try_for_each(Self::check_schedule).map_err(|error| invalid(&error))?;
        Ok(sources)
    }

    /// Returns the value of `type`.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Command {} => "command",
            Self::Cron { .. } => "cron",
            Self::Mqtt(_) => "mqtt",
            Self::Nats { .. } => "nats",
            Self::Redis { .. } => "redis",
        }
    }

    /// Returns the topic, subject or channel, or `None` if the events are not messages.
    pub fn filter(&self) -> Option<&str> {
        match self {
            Self::Mqtt(MqttSource { topic: filter, .. })
            | Self::Nats { subject: filter, .. }
            | Self::Redis { channel: filter, .. } => Some(filter),
            Self::Command {} | Self::Cron { .. } => None,
        }
    }

    /// Returns the source with each template replaced by the result of `resolve`.
    ///
    /// # Errors
    /// Fails if `resolve` does.
    pub fn resolve<E>(&self, resolve: impl Fn(&str) -> Result<String, E>) -> Result<Self, E> {
        let mut source = self.clone();
        let templates = match &mut source {
            Self::Command {} => Vec::new(),
            Self::Cron { cron_expression } => vec![cron_expression],
            Self::Mqtt(MqttSource { address, username, password, keep_alive_interval, topic, qos }) => {
                vec![address, username, password, keep_alive_interval, topic, qos]
            }
            Self::Nats { address, subject, queue_group } => vec![address, subject, queue_group],
            Self::Redis { address, channel } => vec![address, channel],
        };
        for template in templates {
            *template = resolve(template)?;
        }
        Ok(source)
    }

    /// A schedule with variables can be checked only when their values are known.
    fn check_schedule(&self) -> Result<(), crate::CronError> {
        match self {
            Self::Cron { cron_expression } if !cron_expression.contains("{{") => {
                CronSchedule::parse(cron_expression, DayMatch::Either).map(drop)
            }
            _ => Ok(()),
        }
    }
}

impl EventTrigger {
    /// Parses a trigger's `config`, which overrides the application's `settings` for triggers of type `kind`.
    pub(crate) fn parse(kind: &str, settings: Option<&Table>, config: Table) -> Result<Self, AppError> {
        if !TYPES.contains(&kind) {
            return Err(AppError::UnsupportedTrigger(kind.to_owned()));
        }

        let mut keys = settings.cloned().unwrap_or_default();
        keys.extend(config.into_iter().filter(|(_, value)| !value.is_null()));
        keys.insert("type".to_owned(), kind.into());
        // `id` only names the trigger. Spin 1 accepted an `executor` for Redis, which had one value.
        keys.retain(|key, _| key != "id" && key != "executor");

        let Some(Value::String(component)) = keys.remove("component") else {
            return Err(AppError::invalid("trigger", kind, "`component` must be the ID of a component"));
        };
        let source: EventSource =
            serde_json::from_value(keys.into()).map_err(|error| AppError::invalid("trigger", kind, error))?;
        source.check_schedule().map_err(|error| AppError::invalid("trigger", kind, error))?;
        Ok(Self { component, source })
    }

    /// The inverse of [`Self::parse`]. Adds to `settings`, and returns the trigger's own keys.
    pub(crate) fn lock(&self, settings: &mut Table) -> Table {
        let Ok(Value::Object(mut keys)) = serde_json::to_value(&self.source) else { unreachable!("it is a struct") };
        keys.remove("type");
        keys.retain(|key, value| {
            !APPLICATION_KEYS.contains(&key.as_str()) || settings.entry(key).or_insert_with(|| value.clone()) != value
        });
        keys.insert("component".to_owned(), self.component.as_str().into());
        keys
    }
}
