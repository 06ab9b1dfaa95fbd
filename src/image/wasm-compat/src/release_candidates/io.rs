//! Polling, streams and timers of October 2023.

use wasmtime::{
    StoreContextMut,
    component::{HasSelf, LinkerInstance, Resource, ResourceTable, ResourceType},
};
use wasmtime_wasi::{
    clocks::WasiClocksView,
    p2::{
        DynInputStream, DynOutputStream, DynPollable, StreamError, StreamResult,
        bindings::{
            clocks::monotonic_clock::Host as _,
            io::{
                error::{Error, HostError},
                poll::{self, HostPollable},
                streams::{self, Host as _, HostInputStream, HostOutputStream},
            },
        },
    },
};

use super::{borrow, function, split_trap};
use crate::CompatView;

type Input = Resource<DynInputStream>;
type Output = Resource<DynOutputStream>;

const FORWARD_CHUNK_BYTES: u64 = 64 << 10;

pub(super) fn define_poll<T: CompatView>(poll: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    poll.func_wrap_async("poll-list", |mut store: StoreContextMut<'_, T>, (list,): (Vec<Resource<DynPollable>>,)| {
        Box::new(async move { Ok((poll::Host::poll(store.data_mut().ctx().table, list).await?,)) })
    })?;
    poll.func_wrap_async("poll-one", |mut store: StoreContextMut<'_, T>, (pollable,): (Resource<DynPollable>,)| {
        Box::new(async move { store.data_mut().ctx().table.block(pollable).await })
    })
}

pub(super) fn define_clock<T: CompatView>(clock: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    function(clock, "subscribe", |state, (when, is_absolute): (u64, bool)| {
        if is_absolute { state.clocks().subscribe_instant(when) } else { state.clocks().subscribe_duration(when) }
    })
}

pub(super) fn define_streams<T: CompatView>(instance: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    streams::add_to_linker_instance::<T, HasSelf<ResourceTable>>(instance, |state| state.ctx().table)?;

    instance.resource("error", ResourceType::host::<Error>(), |mut store, error| {
        HostError::drop(store.data_mut().ctx().table, Resource::new_own(error))
    })?;
    function(instance, "[method]error.to-debug-string", |state, (error,)| state.ctx().table.to_debug_string(error))?;

    for (name, blocks) in [("[method]output-stream.splice", false), ("[method]output-stream.blocking-splice", true)] {
        instance.func_wrap_async(name, move |mut store: StoreContextMut<'_, T>, params: (Output, Input, u64)| {
            Box::new(async move {
                let (output, input, length) = params;
                let table = store.data_mut().ctx().table;
                let result = match blocks {
                    true => table.blocking_splice(output, borrow(&input), length).await,
                    false => table.splice(output, borrow(&input), length),
                };
                consume(table, input, result).await
            })
        })?;
    }

    let name = "[method]output-stream.forward";
    instance.func_wrap_async(name, |mut store: StoreContextMut<'_, T>, (output, input): (Output, Input)| {
        Box::new(async move {
            let table = store.data_mut().ctx().table;
            let result = forward(table, output, borrow(&input)).await;
            consume(table, input, result).await
        })
    })
}

/// Copies until `input` ends.
async fn forward(table: &mut ResourceTable, output: Output, input: Input) -> StreamResult<u64> {
    let mut total = 0;
    loop {
        let chunk = match table.blocking_read(borrow(&input), FORWARD_CHUNK_BYTES).await {
            Err(StreamError::Closed) => return Ok(total),
            chunk => chunk?,
        };
        total += chunk.len() as u64;
        table.get_mut(&output)?.blocking_write_and_flush(chunk.into()).await?;
    }
}

/// Drops the source of a transfer, which this version passes by value, and converts the result.
async fn consume(
    table: &mut ResourceTable,
    input: Input,
    result: StreamResult<u64>,
) -> wasmtime::Result<(Result<u64, streams::StreamError>,)> {
    HostInputStream::drop(table, input).await?;
    Ok((split_trap(result, |error| table.convert_stream_error(error))?,))
}
