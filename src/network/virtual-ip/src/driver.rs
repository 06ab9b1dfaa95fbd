//! Runs the election on the host's interface.

use std::{
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use component_base::{blocking, timer::sleep_until_some};
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use node_network::AddressEvents;
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use crate::{
    Error, Mac, RENEW_INTERVAL,
    election::{Action, Election, Message, Rank},
    link::Link,
    socket::Socket,
};

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default)]
pub struct Inputs {
    pub node: Option<Rank>,
    pub is_node_ready: bool,
    /// The server's rank, and the time of its latest contact with a quorum.
    pub confirmation: Option<(Rank, Instant)>,
    pub is_reloading: bool,
}

#[derive(Default)]
pub struct Status {
    pub fault: Option<String>,
    pub has_peer: bool,
    /// Whether another host has had the IP since the driver started.
    pub has_seen_holder: bool,
    pub is_held: bool,
}

/// Runs until `inputs` closes, and then releases the IP.
pub async fn run(ip: IpAddr, mut inputs: watch::Receiver<Inputs>, status: watch::Sender<Status>) {
    while let Err(error) = take_part(ip, &mut inputs, &status).await {
        let fault = Some(error.to_string());
        // Most agents of a large cluster are on other segments.
        if status.borrow().fault != fault && !matches!(error, Error::NoSubnet) {
            tracing::warn!(%ip, %error, "this host cannot hold the virtual IP");
        }
        status.send_modify(|status| {
            status.fault = fault;
            status.is_held = false;
        });

        let closed = async { while inputs.changed().await.is_ok() {} };
        tokio::select! {
            () = wait_for_remedy(ip, error) => {}
            () = closed => return,
        }
    }
}

async fn wait_for_remedy(ip: IpAddr, error: Error) {
    match error {
        Error::LinkDown(_) => sleep(RENEW_INTERVAL).await,
        Error::Unprivileged | Error::Io(_) => sleep(RETRY_DELAY).await,
        Error::NoSubnet | Error::HostAddress(_) | Error::Reserved(_) => {
            let Ok(mut events) = AddressEvents::open() else { return sleep(RETRY_DELAY).await };
            // The address may have come before the subscription.
            if blocking::run(move || Link::find(ip).is_err()).await && events.changed().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn take_part(
    ip: IpAddr,
    inputs: &mut watch::Receiver<Inputs>,
    status: &watch::Sender<Status>,
) -> Result<(), Error> {
    let mut interface = blocking::run(move || Interface::open(ip)).await?;
    status.send_modify(|status| status.fault = None);

    let mut election = Election::new(interface.mac, Instant::now());
    if interface.is_assigned {
        election.resume(Instant::now());
    }

    let result = elect(&mut election, &mut interface, inputs, status).await;
    if let Err(error) = interface.perform(election.resign(Instant::now())).await {
        tracing::debug!(%ip, %error, "failed to hand over the virtual IP; it expires by itself");
    }
    result
}

async fn elect(
    election: &mut Election,
    interface: &mut Interface,
    inputs: &mut watch::Receiver<Inputs>,
    status: &watch::Sender<Status>,
) -> Result<(), Error> {
    let mut applied = Inputs::default();
    loop {
        let current = *inputs.borrow_and_update();
        election.set_node(current.node);
        if let Some((rank, at)) = current.confirmation.filter(|_| current.confirmation != applied.confirmation) {
            election.confirm_lease(rank, at);
        }
        if current.is_reloading && !applied.is_reloading {
            election.begin_grace_period(Instant::now());
        }
        applied = current;

        interface.perform(election.poll(Instant::now())).await?;
        let is_held = interface.is_assigned;
        status.send_if_modified(|status| std::mem::replace(&mut status.is_held, is_held) != is_held);

        let due = sleep_until_some(election.deadline().map(Into::into));
        let packet = tokio::select! {
            biased;
            changed = inputs.changed() => if changed.is_err() { return Ok(()) } else { None },
            packet = interface.socket.receive() => packet?,
            () = due => None,
        };

        if let Some(packet) = packet.filter(|packet| !interface.own_macs.contains(&packet.sender)) {
            if packet.is_tagged {
                status.send_if_modified(|status| !std::mem::replace(&mut status.has_peer, true));
            }
            if !matches!(packet.message, Message::Probe(_)) {
                status.send_if_modified(|status| !std::mem::replace(&mut status.has_seen_holder, true));
            }
            let reply = election.receive(packet.message, packet.sender, Instant::now());
            interface.perform(Vec::from_iter(reply)).await?;
        }
    }
}

struct Interface {
    ip: IpAddr,
    link: Arc<Mutex<Link>>,
    socket: Socket,
    mac: Mac,
    /// A second interface on the same segment responds to this host's own probes.
    own_macs: Vec<Mac>,
    is_assigned: bool,
}

impl Interface {
    fn open(ip: IpAddr) -> Result<Self, Error> {
        let mut link = Link::find(ip)?;
        let mac = link.mac_if_up()?;
        let socket = Socket::open(ip, &link)?;

        let addresses: Vec<_> = getifaddrs().map_err(io::Error::from)?.filter_map(|entry| entry.address).collect();
        let own_macs = addresses.iter().filter_map(|address| address.as_link_addr()?.addr()).chain([mac]).collect();
        let is_assigned = addresses.iter().any(|address| ip_of(address) == Some(ip));
        Ok(Self { ip, link: Arc::new(Mutex::new(link)), socket, mac, own_macs, is_assigned })
    }

    /// Must not be cancelled, or a renewal could follow the release.
    async fn perform(&mut self, actions: Vec<Action>) -> Result<(), Error> {
        let ip = self.ip;
        for action in actions {
            match action {
                Action::Renew => {
                    self.call(move |link| {
                        link.mac_if_up()?;
                        Ok(link.replace_address(ip)?)
                    })
                    .await?;
                    self.set_assigned(true);
                }
                Action::Release => {
                    self.call(move |link| Ok(link.delete_address(ip)?)).await?;
                    self.set_assigned(false);
                }
                // A probe that was never sent must not count as one without a response.
                Action::Send(message @ Message::Probe(_)) => {
                    self.call(|link| link.mac_if_up().map(drop)).await?;
                    self.socket.send(message, self.mac)?;
                }
                // A holder repeats its messages, so it outlasts a full transmit queue.
                Action::Send(message) => {
                    if let Err(error) = self.socket.send(message, self.mac) {
                        tracing::debug!(%ip, %error, "failed to announce the virtual IP");
                    }
                }
            }
        }
        Ok(())
    }

    fn set_assigned(&mut self, is_assigned: bool) {
        if std::mem::replace(&mut self.is_assigned, is_assigned) != is_assigned {
            tracing::info!(ip = %self.ip, "{} the virtual IP", if is_assigned { "acquired" } else { "released" });
        }
    }

    /// Netlink requests wait for the RTNL lock, so they run off the async threads.
    async fn call(&self, request: impl FnOnce(&mut Link) -> Result<(), Error> + Send + 'static) -> Result<(), Error> {
        let link = self.link.clone();
        blocking::run(move || request(&mut link.lock())).await
    }
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}
