//! The body of a publish request: `{"items": [{"channel": …, "formats": {…}}]}`.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::{Deserialize, de::IgnoredAny};

use crate::{
    Error, check_topic,
    events::{Close, Kind, Message},
    text_or_base64,
};

/// A message to one topic, with a form for each kind of connection. A connection whose form is missing gets nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The topic's name.
    pub topic: String,
    /// The publisher's ID, which a [`Subscription`](crate::Subscription) can refer to.
    pub id: Option<String>,
    /// The input of filters.
    pub meta: Meta,
    /// For WebSockets.
    pub websocket: Option<Action<Message>>,
    /// For streams.
    pub stream: Option<Action<Bytes>>,
    /// For long polls.
    pub response: Option<Response>,
}

/// The metadata of an item.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Meta {
    pub(crate) sender: String,
    pub(crate) skip_users: String,
}

/// The effect of an item on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action<T> {
    /// The client receives this content.
    Send(T),
    /// The connection is closed.
    Close(Close),
}

/// The response that ends a long poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// 200 by default.
    pub status: StatusCode,
    /// They replace the handler's headers of the same names.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

/// Parses and validates all items of a request.
///
/// # Errors
/// Fails if any item is malformed or not supported.
pub fn parse(body: &[u8]) -> Result<Vec<Item>, Error> {
    #[derive(Deserialize)]
    struct Request {
        items: Vec<ItemJson>,
    }

    serde_json::from_slice::<Request>(body)?.items.into_iter().map(ItemJson::validate).collect()
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, expecting = "an item with a channel and formats")]
struct ItemJson {
    channel: String,
    id: Option<String>,
    /// These two control the reordering of items, which never arrive out of order here.
    #[serde(default, rename = "prev-id")]
    _previous_id: IgnoredAny,
    #[serde(default, rename = "no-seq")]
    _is_unordered: IgnoredAny,
    #[serde(default)]
    meta: Meta,
    #[serde(default)]
    formats: Formats,
    /// The libraries write the formats beside the channel.
    ws_message: Option<ActionJson>,
    http_stream: Option<ActionJson>,
    http_response: Option<ResponseJson>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, expecting = "an object of formats")]
struct Formats {
    ws_message: Option<ActionJson>,
    http_stream: Option<ActionJson>,
    http_response: Option<ResponseJson>,
}

impl ItemJson {
    fn validate(self) -> Result<Item, Error> {
        let ws_message = self.formats.ws_message.or(self.ws_message);
        let http_stream = self.formats.http_stream.or(self.http_stream);
        let http_response = self.formats.http_response.or(self.http_response);
        if ws_message.is_none() && http_stream.is_none() && http_response.is_none() {
            return Err(Error::Invalid("item, which needs the format ws-message, http-stream or http-response"));
        }

        Ok(Item {
            topic: check_topic(self.channel)?,
            id: self.id,
            meta: self.meta,
            websocket: ws_message.map(|json| json.validate(Content::into_message)).transpose()?,
            stream: http_stream.map(|json| json.validate(|content, _| content.into_bytes())).transpose()?,
            response: http_response.map(ResponseJson::validate).transpose()?,
        })
    }
}

/// The content of a message, as text or in base64.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Content {
    content: Option<String>,
    content_bin: Option<String>,
}

impl Content {
    fn into_bytes(self) -> Result<Option<Bytes>, Error> {
        text_or_base64(self.content, self.content_bin)
    }

    pub fn into_message(self, kind: Option<Kind>) -> Result<Option<Message>, Error> {
        let kind = kind.unwrap_or(if self.content_bin.is_some() { Kind::Binary } else { Kind::Text });
        self.into_bytes()?.map(|content| Message::new(kind, content)).transpose()
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "lowercase")]
enum ActionName {
    #[default]
    Send,
    Close,
}

#[derive(Deserialize)]
#[serde(expecting = "an object with content, content-bin or action")]
struct ActionJson {
    #[serde(default)]
    action: ActionName,
    #[serde(rename = "type")]
    kind: Option<Kind>,
    #[serde(flatten)]
    content: Content,
    code: Option<u16>,
    reason: Option<String>,
}

impl ActionJson {
    fn validate<T>(self, convert: fn(Content, Option<Kind>) -> Result<Option<T>, Error>) -> Result<Action<T>, Error> {
        match self.action {
            ActionName::Send => {
                let content = convert(self.content, self.kind)?;
                content.map(Action::Send).ok_or(Error::Invalid("format, which needs content or content-bin"))
            }
            ActionName::Close => Ok(Action::Close(Close::new(self.code, &self.reason.unwrap_or_default()))),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, expecting = "an object with body or body-bin")]
struct ResponseJson {
    code: Option<Code>,
    /// HTTP/2 has no reason phrase, and clients ignore it.
    #[serde(rename = "reason")]
    _reason: Option<String>,
    headers: Option<Headers>,
    body: Option<String>,
    body_bin: Option<String>,
}

/// The JavaScript library sends a string.
#[derive(Deserialize)]
#[serde(untagged)]
enum Code {
    Number(u16),
    Text(String),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Headers {
    Map(BTreeMap<String, String>),
    List(Vec<(String, String)>),
}

impl ResponseJson {
    fn validate(self) -> Result<Response, Error> {
        let status = match self.code {
            None => Some(StatusCode::OK),
            Some(Code::Number(code)) => StatusCode::from_u16(code).ok(),
            Some(Code::Text(code)) => code.parse().ok(),
        };
        let status = status.filter(|status| !status.is_informational()).ok_or(Error::Invalid("status code"))?;

        let pairs = match self.headers {
            None => Vec::new(),
            Some(Headers::Map(map)) => map.into_iter().collect(),
            Some(Headers::List(list)) => list,
        };
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
            header.and_then(|(name, value)| headers.try_append(name, value).ok()).ok_or(Error::Invalid("header"))?;
        }

        Ok(Response { status, headers, body: text_or_base64(self.body, self.body_bin)?.unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn item(json: Value) -> Result<Item, Error> {
        Ok(parse(json!({"items": [json]}).to_string().as_bytes())?.remove(0))
    }

    #[test]
    fn formats_are_nested_or_beside_the_channel() {
        let nested = item(json!({"channel": "a", "formats": {"ws-message": {"content-bin": "/w=="}}})).unwrap();
        let inline = item(json!({"channel": "a", "prev-id": "1", "ws-message": {"content-bin": "/w=="}})).unwrap();

        assert_eq!(nested.websocket, Some(Action::Send(Message::new(Kind::Binary, vec![255].into()).unwrap())));
        assert_eq!(nested, inline);
    }

    #[test]
    fn close_action_and_response_are_parsed() {
        let formats = json!({
            "ws-message": {"action": "close", "code": 4000, "reason": "bye"},
            "http-response": {"code": "201", "headers": [["a", "1"], ["a", "2"]], "body": "x"},
        });

        let item = item(json!({"channel": "a", "formats": formats})).unwrap();

        assert_eq!(item.websocket, Some(Action::Close(Close::new(Some(4000), "bye"))));
        let response = item.response.unwrap();
        assert_eq!((response.status, response.headers.len(), response.body), (StatusCode::CREATED, 2, "x".into()));
    }

    #[test]
    fn item_that_cannot_be_delivered_as_written_is_rejected() {
        for json in [
            json!({"channel": "a"}),
            json!({"channel": "a", "formats": {"ws_message": {"content": "x"}, "http-stream": {"content": "x"}}}),
            json!({"channel": "a", "action": "close", "ws-message": {"content": "x"}}),
            json!({"channel": "a".repeat(257), "ws-message": {"content": "x"}}),
            json!({"channel": "a", "ws-message": {}}),
            json!({"channel": "a", "ws-message": {"type": "text", "content-bin": "/w=="}}),
            json!({"channel": "a", "http-stream": {"action": "hint"}}),
            json!({"channel": "a", "http-response": {"code": 101}}),
            json!({"channel": "a", "http-response": {"body-patch": []}}),
            json!({"channel": "a", "http-response": {"headers": {"a": "1\r\nb: 2"}}}),
        ] {
            assert!(item(json.clone()).is_err(), "{json}");
        }
    }
}
