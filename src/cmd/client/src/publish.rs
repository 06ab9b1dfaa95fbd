//! `coracle publish`: sends a message to the clients that an app holds.

use std::{
    io::{self, Read},
    path::Path,
};

use clap::Args;
use cli_base::CliError;
use component_base::OsEntropy;
use prost::Message;
use rollout::{
    app::App,
    guest_api::{PostError, post},
};
use serde_json::{Value, json};
use topic_log::{BODY_BYTES_MAX, Call, MESSAGE_BYTES_MAX, PATH, Reply};

use crate::{ClientError, apps::Target};

/// Arguments of `coracle publish`.
#[derive(Debug, Args)]
pub struct Publish {
    #[command(flatten)]
    target: Target,
    /// Topic, which GRIP calls a channel
    #[arg(short, long)]
    topic: String,
    /// Text for WebSockets, event streams and long polls. Defaults to standard input
    #[arg(short, long, value_name = "TEXT", allow_hyphen_values = true)]
    message: Option<String>,
    /// Take the message as the JSON of GRIP's formats, such as {"ws-message": {"action": "close"}}
    #[arg(long)]
    formats: bool,
}

/// A failure of `coracle publish`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum PublishError {
    #[error("failed to publish: {0}")]
    Invalid(#[from] grip::Error),
    #[error(
        "failed to publish: the message has more than {BODY_BYTES_MAX} bytes in all its formats; pass only one of them with --formats"
    )]
    TooLarge,
    #[error("failed to publish: {0}")]
    Rejected(String),
    #[error("failed to confirm the message, which may or may not have been published: {0}")]
    Unconfirmed(String),
}

impl Publish {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let message = match self.message {
            Some(message) => message,
            None => io::read_to_string(io::stdin().take(BODY_BYTES_MAX as u64 + 1))
                .map_err(CliError::file(Path::new("stdin")))?,
        };
        let body = request_body(&self.topic, &message, self.formats)?;

        // A message to a misspelt app would reach no client.
        let (namespace, name) = self.target.resolve().await?;
        let client = self.target.scope.cluster.client()?;
        let app = App::get(&client, &namespace, &name).await?;
        let annotations = app.template.metadata.and_then(|metadata| metadata.annotations);
        let name = annotations.and_then(|mut all| all.remove(pod_annotations::TOPICS.key)).unwrap_or(name);

        let request = topic_log::App { namespace, name }.request(Call::publish(body.into(), &OsEntropy));
        let error =
            match post(client, PATH, request.encode_to_vec().into(), MESSAGE_BYTES_MAX).await.map(Reply::from_response)
            {
                Ok(Reply::Done(())) => return Ok(()),
                Ok(Reply::Throttled(cause) | Reply::Invalid(cause) | Reply::Forbidden(cause))
                | Err(PostError::Rejected(cause)) => PublishError::Rejected(cause),
                Ok(Reply::Unavailable(cause)) | Err(PostError::Unavailable(cause)) => PublishError::Unconfirmed(cause),
                Ok(_) => PublishError::Unconfirmed("the server's reply is of another call".to_owned()),
            };
        Err(error.into())
    }
}

fn request_body(topic: &str, message: &str, is_formats: bool) -> Result<String, PublishError> {
    let formats: Value = match is_formats {
        true => serde_json::from_str(message).map_err(grip::Error::from)?,
        false => json!({
            "ws-message": {"content": message},
            "http-stream": {"content": server_sent_event(message)},
            "http-response": {"body": message},
        }),
    };

    let body = json!({"items": [{"channel": topic, "formats": formats}]}).to_string();
    if body.len() > BODY_BYTES_MAX {
        return Err(PublishError::TooLarge);
    }
    grip::publish::parse(body.as_bytes())?;
    Ok(body)
}

/// Each line gets a field of its own, so that no text starts another field or event.
fn server_sent_event(message: &str) -> String {
    let fields: String =
        message.replace("\r\n", "\n").split(['\r', '\n']).map(|line| format!("data: {line}\n")).collect();
    fields + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_one_event() {
        assert_eq!(server_sent_event("a\r\n\nevent: b\rc"), "data: a\ndata: \ndata: event: b\ndata: c\n\n");
    }

    #[test]
    fn invalid_message_is_rejected_before_it_is_sent() {
        assert!(matches!(request_body("", "text", false), Err(PublishError::Invalid(_))));
        assert!(matches!(request_body("a", r#"{"ws": {}}"#, true), Err(PublishError::Invalid(_))));
        assert!(matches!(request_body("a", &"x".repeat(BODY_BYTES_MAX / 2), false), Err(PublishError::TooLarge)));
    }
}
