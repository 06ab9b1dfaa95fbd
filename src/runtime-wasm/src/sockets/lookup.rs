//! `wasi:sockets/ip-name-lookup`, backed by the Pod's resolver.

use std::net::IpAddr;

use wasmtime::component::{HasData, Resource, ResourceTable};
use wasmtime_wasi::{
    p2::{
        DynPollable, Network, Pollable, SocketError,
        bindings::sockets::{
            ip_name_lookup::{Host, HostResolveAddressStream, ResolveAddressStream},
            network::{self, ErrorCode, IpAddress},
        },
        subscribe,
    },
    runtime::AbortOnDropJoinHandle,
};

use crate::names::{NameError, Resolver};

/// Selects [`NameLookupView`] as the host of the interface.
pub(crate) struct NameLookup;

impl HasData for NameLookup {
    type Data<'a> = NameLookupView<'a>;
}

/// What a lookup needs of its store.
pub(crate) struct NameLookupView<'a> {
    pub table: &'a mut ResourceTable,
    pub resolver: std::sync::Arc<Resolver>,
}

/// A lookup under way or done. In the guest's table it stands where wasmtime's own type would: the handle is but a
/// number, and every function that takes it is here.
struct Lookup {
    task: Option<AbortOnDropJoinHandle<Result<Vec<IpAddr>, NameError>>>,
    found: Result<std::vec::IntoIter<IpAddr>, NameError>,
}

#[async_trait::async_trait]
impl Pollable for Lookup {
    async fn ready(&mut self) {
        if let Some(task) = &mut self.task {
            self.found = task.await.map(IntoIterator::into_iter);
            self.task = None;
        }
    }
}

/// The lookup's functions answer with error codes of `wasi:sockets/network`.
impl network::Host for NameLookupView<'_> {
    fn convert_error_code(&mut self, error: SocketError) -> wasmtime::Result<ErrorCode> {
        error.downcast()
    }

    fn network_error_code(&mut self, _: Resource<wasmtime::Error>) -> wasmtime::Result<Option<ErrorCode>> {
        Ok(None)
    }
}

impl network::HostNetwork for NameLookupView<'_> {
    fn drop(&mut self, network: Resource<Network>) -> wasmtime::Result<()> {
        self.table.delete(network)?;
        Ok(())
    }
}

impl Host for NameLookupView<'_> {
    fn resolve_addresses(
        &mut self,
        network: Resource<Network>,
        name: String,
    ) -> Result<Resource<ResolveAddressStream>, SocketError> {
        _ = self.table.get(&network)?;
        if name.is_empty() || name.len() > 253 {
            return Err(ErrorCode::InvalidArgument.into());
        }
        let resolver = self.resolver.clone();
        let task = wasmtime_wasi::runtime::spawn(async move { resolver.lookup(&name).await });
        let lookup = self.table.push(Lookup { task: Some(task), found: Ok(Vec::new().into_iter()) })?;
        Ok(Resource::new_own(lookup.rep()))
    }
}

fn own<T: 'static>(resource: &Resource<ResolveAddressStream>) -> Resource<T> {
    Resource::new_borrow(resource.rep())
}

impl HostResolveAddressStream for NameLookupView<'_> {
    fn resolve_next_address(
        &mut self,
        stream: Resource<ResolveAddressStream>,
    ) -> Result<Option<IpAddress>, SocketError> {
        let lookup: &mut Lookup = self.table.get_mut(&own(&stream))?;
        if let Some(task) = &mut lookup.task {
            match futures::FutureExt::now_or_never(task) {
                None => return Err(ErrorCode::WouldBlock.into()),
                Some(found) => lookup.found = found.map(IntoIterator::into_iter),
            }
            lookup.task = None;
        }

        match &mut lookup.found {
            Ok(addresses) => Ok(addresses.next().map(IpAddress::from)),
            Err(NameError::Invalid) => Err(ErrorCode::InvalidArgument.into()),
            Err(NameError::NotFound) => Err(ErrorCode::NameUnresolvable.into()),
            Err(NameError::Unanswered) => Err(ErrorCode::TemporaryResolverFailure.into()),
        }
    }

    fn subscribe(&mut self, stream: Resource<ResolveAddressStream>) -> wasmtime::Result<Resource<DynPollable>> {
        subscribe(self.table, own::<Lookup>(&stream))
    }

    fn drop(&mut self, stream: Resource<ResolveAddressStream>) -> wasmtime::Result<()> {
        self.table.delete(Resource::<Lookup>::new_own(stream.rep()))?;
        Ok(())
    }
}
