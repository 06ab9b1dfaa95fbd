//! Notifications from the kernel.

use std::{io, os::fd::AsFd};

use netlink_packet_core::{NetlinkDeserializable, NetlinkMessage, NetlinkPayload};
use netlink_sys::Socket;
use tokio::io::{Interest, unix::AsyncFd};

use crate::packet::{self, is_overflow};

/// The result of one read from a [`Monitor`].
#[derive(Debug)]
pub enum Notification<M> {
    /// One or more changes.
    Changes(Vec<M>),
    /// The socket buffer overflowed or a message could not be decoded, so anything may have changed.
    Lost,
}

/// A subscription to multicast groups.
#[derive(Debug)]
pub struct Monitor {
    socket: Socket,
    ignored_port_id: Option<u32>,
}

impl Monitor {
    /// Subscribes to `groups`, which are numbers such as `RTNLGRP_LINK` and not bit masks.
    ///
    /// # Errors
    /// Fails if the kernel lacks the protocol, or if a group requires privileges.
    pub fn open(protocol: isize, groups: &[u32]) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        groups.iter().try_for_each(|group| socket.add_membership(*group))?;
        Ok(Self::new(socket))
    }

    pub(crate) fn new(socket: Socket) -> Self {
        Self { socket, ignored_port_id: None }
    }

    /// Skips the changes that were requested from this [`port_id`](crate::Connection::port_id).
    pub fn ignoring(self, port_id: u32) -> Self {
        Self { ignored_port_id: Some(port_id), ..self }
    }

    /// Waits for the next notification. Cancel safe.
    ///
    /// # Errors
    /// Fails if the socket cannot be polled or read.
    pub async fn next<M: NetlinkDeserializable>(&mut self) -> io::Result<Notification<M>> {
        // Registered for each call, so that a monitor can be opened outside a tokio runtime.
        // SAFETY: the borrow keeps the descriptor open and unchanged until the registration is dropped.
        let readiness = unsafe { AsyncFd::register_with_interest(self.socket.as_fd(), Interest::READABLE) }?;
        loop {
            // An overflow is signalled as an error condition.
            let received =
                readiness.async_io(Interest::READABLE | Interest::ERROR, |_| packet::try_receive(&self.socket));
            match received.await {
                Ok(datagram) => match self.decode(&datagram) {
                    Some(changes) if changes.is_empty() => {}
                    Some(changes) => return Ok(Notification::Changes(changes)),
                    None => return Ok(Notification::Lost),
                },
                Err(error) if is_overflow(&error) => {
                    // The kernel drops all notifications until the queue is empty.
                    self.discard_queued();
                    return Ok(Notification::Lost);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Discards the notifications that have already arrived.
    pub fn discard_queued(&self) {
        while packet::try_receive(&self.socket).map_or_else(|error| is_overflow(&error), |_| true) {}
    }

    fn decode<M: NetlinkDeserializable>(&self, datagram: &[u8]) -> Option<Vec<M>> {
        let mut changes = Vec::new();
        for message in packet::messages(datagram).filter(|message| Some(message.port_number()) != self.ignored_port_id)
        {
            if let NetlinkPayload::InnerMessage(change) =
                NetlinkMessage::deserialize(message.into_inner()).ok()?.payload
            {
                changes.push(change);
            }
        }
        Some(changes)
    }
}
