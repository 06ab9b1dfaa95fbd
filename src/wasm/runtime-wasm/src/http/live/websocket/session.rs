//! An open WebSocket, from the response to its handshake until it is closed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use grip::events::{Close, Event, Kind, Message};
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_tungstenite::tungstenite::{self, protocol::frame::Frame};

use super::{CloseCode, close, frames, gateway::Gateway, reader::Reader};
use crate::{
    http::live::{
        outbox::{End, Outbox},
        output::{self, CLOSE_TIMEOUT},
    },
    network::local_calls::{Socket, SocketIo},
};

/// A client that has been silent for this long gets a ping. After as long again, it is dead.
const PING_INTERVAL: Duration = Duration::from_secs(25);

/// Input and output are independent, so that the client gets published messages while the guest handles one of its own.
pub(super) async fn serve(mut gateway: Gateway, head: Bytes, socket: Arc<Socket>) {
    let recipient = gateway.client.recipient.clone();
    let outbox = &recipient.outbox;
    let drained = gateway.client.close_on_drain();
    let mut reader = Reader::new(SocketIo(socket.clone()));
    let mut socket = SocketIo(socket);
    let input_ended = SetOnce::new();
    let output_ended = SetOnce::new();

    let input = async {
        let last_event = receive(&mut reader, &mut gateway, outbox, &output_ended).await;
        let _ = input_ended.set(());
        Box::pin(gateway.deliver(Some(last_event))).await;
    };
    let output = async {
        let awaits_reply = tokio::select! {
            biased;
            has_sent_close = send(&mut socket, head, outbox) => has_sent_close,
            // A stalled client does not delay the drain.
            () = drained.then(|()| Box::pin(sleep(CLOSE_TIMEOUT))) => false,
        };
        if awaits_reply {
            let _ = timeout(CLOSE_TIMEOUT, input_ended.wait()).await;
        }
        let _ = output_ended.set(());
        output::shut_down(&mut socket).await;
    };
    futures::future::join(output, input).await;
}

/// Writes all output. Returns whether that has ended with a close frame.
async fn send(socket: &mut SocketIo, head: Bytes, outbox: &Outbox) -> bool {
    let close = match output::write_outbox(socket, head, outbox).await {
        Ok(End::Close(close)) => close,
        Ok(End::Restart) => Arc::new(Close::new(Some(CloseCode::Restart.into()), "the server is restarting")),
        Ok(End::Interrupted) => {
            Arc::new(Close::new(Some(CloseCode::Again.into()), "the client is too slow, or may have missed a message"))
        }
        Ok(End::Disconnect | End::Response(_)) | Err(_) => return false,
    };
    output::write(socket, frames::close(&close)).await.is_ok()
}

/// Passes the client's messages to the guest, one at a time. Returns the last event, and has ended the outbox by then.
async fn receive(reader: &mut Reader, gateway: &mut Gateway, outbox: &Outbox, output_ended: &SetOnce<()>) -> Event {
    let mut delivered_at = Instant::now();
    let mut silent_since = delivered_at;
    let mut has_pinged = false;
    loop {
        let ping_at = silent_since + PING_INTERVAL;
        let poll_at = gateway.poll_interval.map(|interval| delivered_at + interval).filter(|time| *time < ping_at);
        let message = tokio::select! {
            biased;
            _ = output_ended.wait() => return Event::Disconnect,
            message = reader.next(outbox) => Some(message),
            () = sleep_until(poll_at.unwrap_or(ping_at)) => None,
        };

        let has_input = message.is_some();
        let event = match message {
            None if poll_at.is_some() => None,
            None if has_pinged => {
                outbox.close(End::Disconnect);
                return Event::Disconnect;
            }
            None => {
                outbox.send(frames::encode(Frame::ping(Bytes::new())));
                has_pinged = true;
                silent_since = Instant::now();
                continue;
            }
            Some(Err(error)) => {
                outbox.close(error.code().map_or(End::Disconnect, |code| close(code, &error.to_string())));
                return Event::Disconnect;
            }
            Some(Ok(tungstenite::Message::Close(frame))) => {
                let close = frame.map(|frame| Close::new(Some(frame.code.into()), &frame.reason)).unwrap_or_default();
                outbox.close(End::Close(Arc::new(close.clone())));
                return Event::Close(close);
            }
            Some(Ok(message)) => match data_event(message, outbox) {
                Some(event) => Some(event),
                None => {
                    has_pinged = false;
                    silent_since = Instant::now();
                    continue;
                }
            },
        };

        // A client that must reconnect loses none of its own messages. One that the guest has closed gets no further effect.
        if matches!(outbox.end(), None | Some(End::Restart | End::Interrupted)) {
            Box::pin(gateway.deliver(event)).await;
        }
        delivered_at = Instant::now();
        if has_input {
            has_pinged = false;
            silent_since = delivered_at;
        }
    }
}

/// Returns the event for a text or binary message, and answers a ping.
fn data_event(message: tungstenite::Message, outbox: &Outbox) -> Option<Event> {
    let kind = match &message {
        tungstenite::Message::Text(_) => Kind::Text,
        tungstenite::Message::Binary(_) => Kind::Binary,
        tungstenite::Message::Ping(content) => {
            outbox.send(frames::encode(Frame::pong(content.clone())));
            return None;
        }
        _ => return None,
    };
    Message::new(kind, message.into_data()).ok().map(Event::Message)
}
