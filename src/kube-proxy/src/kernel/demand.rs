//! Detects demand for connections that the activator cannot hold. The rule that drops their SYN copies it to an NFLOG group first.

use std::{future::pending, net::SocketAddr};

use nftables::PacketLog;

const GROUP: u16 = 0x636f;

/// Subscribes only while a Service needs it, so that other clusters do not depend on the kernel's NFLOG modules.
#[derive(Default)]
pub struct DroppedSyns(Option<PacketLog>);

impl DroppedSyns {
    /// Opens or closes the subscription. Returns the group that rules should log to.
    pub fn set_enabled(&mut self, is_enabled: bool) -> Result<Option<u16>, nftables::Error> {
        if !is_enabled {
            self.0 = None;
        } else if self.0.is_none() {
            self.0 = Some(PacketLog::open(GROUP)?);
        }
        Ok(is_enabled.then_some(GROUP))
    }

    /// Waits for dropped SYNs, and returns their destinations. Cancel safe.
    pub async fn next(&mut self) -> Vec<SocketAddr> {
        let Some(log) = &mut self.0 else { return pending().await };
        log.tcp_destinations().await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the NFLOG socket; the next commit opens it again");
            self.0 = None;
            Vec::new()
        })
    }
}
