//! The connection below MQTT: TCP, then optionally TLS, then optionally a WebSocket.

mod websocket;

use crate::{
    Host,
    broker::BrokerError,
    database::{Scheme, ServerUrl, Stream, open_stream, start_tls_with_alpn},
};

pub(super) const SCHEMES: &[Scheme] = &[
    Scheme { name: "mqtt", port: 1883, tls: false },
    Scheme { name: "mqtts", port: 8883, tls: true },
    Scheme { name: "tcp", port: 1883, tls: false },
    Scheme { name: "ssl", port: 8883, tls: true },
    Scheme { name: "ws", port: 80, tls: false },
    Scheme { name: "wss", port: 443, tls: true },
];

/// Connects to the broker at `url`. The caller sets the timeout, and flushes its writes.
pub(super) async fn open(host: &dyn Host, url: &ServerUrl) -> Result<Box<dyn Stream>, BrokerError> {
    let protocols = alpn_protocols(url)?;
    let mut stream = open_stream(host, &url.host, url.port, false).await?;
    if url.tls {
        stream = start_tls_with_alpn(host, &url.host, protocols, stream).await?;
    }
    if matches!(url.scheme, "ws" | "wss") { websocket::upgrade(stream, url).await } else { Ok(stream) }
}

fn alpn_protocols(url: &ServerUrl) -> Result<Vec<Vec<u8>>, BrokerError> {
    let Some(list) = url.parameter("alpn") else { return Ok(Vec::new()) };
    if !url.tls {
        return Err(BrokerError::Invalid("the parameter alpn requires TLS; use mqtts or wss".to_owned()));
    }
    if list.split(',').any(|protocol| !(1..=255).contains(&protocol.len())) {
        return Err(BrokerError::Invalid("each protocol in the parameter alpn must have 1 to 255 bytes".to_owned()));
    }
    Ok(list.split(',').map(Vec::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alpn_requires_tls_and_valid_names() {
        let protocols =
            |address: &str| alpn_protocols(&ServerUrl::parse(address, SCHEMES, &["alpn"]).expect("a URL")).ok();

        assert_eq!(protocols("mqtts://broker?alpn=a,b"), Some(vec![b"a".to_vec(), b"b".to_vec()]));
        for address in ["ws://broker?alpn=a", "wss://broker?alpn=", &format!("mqtts://broker?alpn={}", "a".repeat(256))]
        {
            assert_eq!(protocols(address), None, "{address}");
        }
    }
}
