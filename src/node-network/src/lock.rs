//! Mutual exclusion between the agents of a network namespace.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
};

use crate::Error;

/// An abstract socket, whose name is scoped to the network namespace and is released when the process exits.
#[derive(Debug)]
pub struct Lock {
    _socket: UnixDatagram,
}

impl Lock {
    pub fn acquire() -> Result<Self, Error> {
        match SocketAddr::from_abstract_name("coracle/node-network").and_then(|name| UnixDatagram::bind_addr(&name)) {
            Ok(socket) => Ok(Self { _socket: socket }),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(Error::AlreadyRunning),
            Err(error) => Err(Error::host("lock the network namespace")(error)),
        }
    }
}
