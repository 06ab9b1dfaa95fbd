//! The control messages of a WebSocket: JSON in a text event that starts with `c:`.

use serde::Deserialize;

use crate::{Error, KeepAlive, Subscription, events::Message, publish::Content};

/// The start of a text event that is a control message.
pub const PREFIX: &[u8] = b"c:";

/// An instruction for the proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// Adds a subscription.
    Subscribe(Subscription),
    /// Removes the subscription to this topic.
    Unsubscribe(String),
    /// The handler gets no further event of the connection.
    Detach,
    /// Sets or clears the connection's `user`, the only metadata that a [`Filter`](crate::Filter) reads.
    SetUser(Option<String>),
    /// Sets other metadata.
    SetUnusedMeta,
    /// Sets or clears the keep-alive message.
    KeepAlive(Option<KeepAlive<Message>>),
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case", rename_all_fields = "kebab-case")]
enum Json {
    Subscribe {
        channel: String,
        #[serde(default)]
        filters: Vec<String>,
    },
    Unsubscribe {
        channel: String,
    },
    Detach,
    SetMeta {
        name: String,
        value: Option<String>,
    },
    KeepAlive {
        message_type: Option<crate::events::Kind>,
        #[serde(flatten)]
        content: Content,
        timeout: Option<u32>,
        mode: Option<String>,
    },
}

impl Control {
    /// Parses the text after [`PREFIX`].
    ///
    /// # Errors
    /// Fails if the message is malformed or not supported.
    pub fn parse(json: &[u8]) -> Result<Self, Error> {
        Ok(match serde_json::from_slice(json)? {
            Json::Subscribe { channel, filters } => {
                Self::Subscribe(Subscription::new(channel, None, filters.iter().map(String::as_str))?)
            }
            Json::Unsubscribe { channel } => Self::Unsubscribe(channel),
            Json::Detach => Self::Detach,
            Json::SetMeta { name, value } if name == "user" => Self::SetUser(value),
            Json::SetMeta { .. } => Self::SetUnusedMeta,
            Json::KeepAlive { message_type, content, timeout, mode } => {
                let message = content.into_message(message_type)?;
                Self::KeepAlive(message.map(|message| KeepAlive::new(message, timeout, mode.as_deref())).transpose()?)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Filter, events::Kind};

    #[test]
    fn supported_messages_are_parsed() {
        let parse = |json: &str| Control::parse(json.as_bytes()).expect(json);

        let subscription = Subscription { topic: "a".to_owned(), previous_id: None, filters: vec![Filter::SkipSelf] };
        assert_eq!(
            parse(r#"{"type":"subscribe","channel":"a","filters":["skip-self"]}"#),
            Control::Subscribe(subscription)
        );
        assert_eq!(parse(r#"{"type":"set-meta","name":"user"}"#), Control::SetUser(None));
        assert_eq!(parse(r#"{"type":"keep-alive"}"#), Control::KeepAlive(None));

        let content = Message::new(Kind::Ping, "".into()).unwrap();
        assert_eq!(
            parse(r#"{"type":"keep-alive","message-type":"ping","content":"","timeout":0}"#),
            Control::KeepAlive(Some(KeepAlive { content, interval: Duration::from_secs(1), only_when_idle: true }))
        );
    }

    #[test]
    fn unsupported_messages_are_rejected() {
        for json in [
            r#"{"type":"send-delayed","content":"x"}"#,
            r#"{"type":"subscribe","channel":""}"#,
            r#"{"type":"subscribe","channel":"a","filters":["require-sub"]}"#,
        ] {
            assert!(Control::parse(json.as_bytes()).is_err(), "{json}");
        }
    }
}
