//! `wasi:sockets/ip-name-lookup`, backed by the container's resolver.

use std::net::IpAddr;

use futures::FutureExt;
use wasmtime::component::{HasSelf, Linker, Resource};
use wasmtime_wasi::{
    p2::{
        DynPollable, Network, Pollable, SocketError, SocketResult,
        bindings::sockets::{
            ip_name_lookup::{self, HostResolveAddressStream, ResolveAddressStream},
            network::{self, ErrorCode, IpAddress},
        },
        subscribe,
    },
    runtime::AbortOnDropJoinHandle,
};

use crate::{
    instance::InstanceState,
    network::resolver::{LookupError, parse_host},
};

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    ip_name_lookup::add_to_linker::<_, HasSelf<_>>(linker, |state| state)
}

/// The table entry behind a `resolve-address-stream` handle, in place of wasmtime's type.
enum Lookup {
    Pending(AbortOnDropJoinHandle<Result<Vec<IpAddr>, LookupError>>),
    Done(Result<std::vec::IntoIter<IpAddr>, LookupError>),
}

#[async_trait::async_trait]
impl Pollable for Lookup {
    async fn ready(&mut self) {
        if let Self::Pending(task) = self {
            *self = Self::Done(task.await.map(IntoIterator::into_iter));
        }
    }
}

impl ip_name_lookup::Host for InstanceState {
    fn resolve_addresses(
        &mut self,
        network: Resource<Network>,
        name: String,
    ) -> SocketResult<Resource<ResolveAddressStream>> {
        self.table.get(&network)?;
        parse_host(&name).map_err(|_| ErrorCode::InvalidArgument)?;

        let task = wasmtime_wasi::runtime::spawn(self.network.lookup(name));
        Ok(Resource::new_own(self.table.push(Lookup::Pending(task))?.rep()))
    }
}

impl HostResolveAddressStream for InstanceState {
    fn resolve_next_address(&mut self, stream: Resource<ResolveAddressStream>) -> SocketResult<Option<IpAddress>> {
        let lookup = self.table.get_mut(&Resource::<Lookup>::new_borrow(stream.rep()))?;
        lookup.ready().now_or_never();

        match lookup {
            Lookup::Pending(_) => Err(ErrorCode::WouldBlock.into()),
            Lookup::Done(Ok(ips)) => Ok(ips.next().map(IpAddress::from)),
            Lookup::Done(Err(LookupError::InvalidName)) => Err(ErrorCode::InvalidArgument.into()),
            Lookup::Done(Err(LookupError::NotFound)) => Err(ErrorCode::NameUnresolvable.into()),
            Lookup::Done(Err(LookupError::Unavailable)) => Err(ErrorCode::TemporaryResolverFailure.into()),
        }
    }

    fn subscribe(&mut self, stream: Resource<ResolveAddressStream>) -> wasmtime::Result<Resource<DynPollable>> {
        subscribe(&mut self.table, Resource::<Lookup>::new_borrow(stream.rep()))
    }

    async fn drop(&mut self, stream: Resource<ResolveAddressStream>) -> wasmtime::Result<()> {
        self.table.delete(Resource::<Lookup>::new_own(stream.rep()))?;
        Ok(())
    }
}

/// The bindings of `ip-name-lookup` require the interface that defines its error type.
impl network::Host for InstanceState {
    fn convert_error_code(&mut self, error: SocketError) -> wasmtime::Result<ErrorCode> {
        error.downcast()
    }

    fn network_error_code(&mut self, _: Resource<wasmtime::Error>) -> wasmtime::Result<Option<ErrorCode>> {
        Ok(None)
    }
}

impl network::HostNetwork for InstanceState {
    fn drop(&mut self, network: Resource<Network>) -> wasmtime::Result<()> {
        self.table.delete(network)?;
        Ok(())
    }
}
