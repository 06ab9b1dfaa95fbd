//! Notifications of changes to the host's network.

use std::{convert::Infallible, future, io};

use netlink::{Monitor, NETLINK_ROUTE, Notification};
use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader};
use nix::libc::{
    RTM_DELNEIGH, RTM_NEWNEIGH, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV4_NETCONF, RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV6_IFADDR,
    RTNLGRP_IPV6_NETCONF, RTNLGRP_IPV6_ROUTE, RTNLGRP_LINK, RTNLGRP_NEIGH,
};

use crate::virtual_ip;

const GROUPS: [u32; 8] = [
    RTNLGRP_LINK,
    RTNLGRP_NEIGH,
    RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV4_ROUTE,
    RTNLGRP_IPV4_NETCONF,
    RTNLGRP_IPV6_IFADDR,
    RTNLGRP_IPV6_ROUTE,
    RTNLGRP_IPV6_NETCONF,
];

#[derive(Debug)]
pub struct HostEvents(Monitor);

impl HostEvents {
    pub fn open() -> io::Result<Self> {
        Monitor::open(NETLINK_ROUTE, &GROUPS).map(Self)
    }

    /// Waits for a change. Neighbours change all the time, so only those of the link `vxlan` count. Cancel safe.
    pub async fn changed(&mut self, vxlan: Option<u32>) {
        let is_relevant =
            |event: &Event| !event.is_virtual_ip && (event.neighbour_link.is_none() || event.neighbour_link == vxlan);
        loop {
            match self.0.next().await {
                Ok(Notification::Changes(events)) if !events.iter().any(is_relevant) => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::error!(%error, "failed to monitor links and routes");
                    return future::pending().await;
                }
            }
        }
    }

    /// Discards the changes so far, before a snapshot that includes them.
    pub fn discard(&self) {
        self.0.discard_queued();
    }
}

/// A notification that is decoded no further than necessary.
struct Event {
    neighbour_link: Option<u32>,
    is_virtual_ip: bool,
}

impl NetlinkDeserializable for Event {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        // `struct ndmsg` has the link's index at offset 4.
        let index = payload.get(4..).and_then(|rest| rest.first_chunk()).copied().map(u32::from_ne_bytes);
        Ok(Self {
            neighbour_link: index.filter(|_| matches!(header.message_type, RTM_NEWNEIGH | RTM_DELNEIGH)),
            is_virtual_ip: virtual_ip::is_notification(header, payload),
        })
    }
}
