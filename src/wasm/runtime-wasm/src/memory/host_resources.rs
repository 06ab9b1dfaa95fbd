//! Charges the host resources in an instance's table to the container's memory limit.
//!
//! wasmtime has no hook for them, so the table is measured at epoch ticks and before reuse. A guest can overshoot only by
//! what it allocates in one time slice. Sockets and capabilities reserve their own buffers.

use std::{any::Any, sync::Arc};

use http::HeaderMap;
use wasmtime::{component::ResourceTable, ensure};
use wasmtime_wasi::filesystem::Descriptor;
use wasmtime_wasi_http::{FieldMap, p2, p3};

use super::{MemoryBudget, Reservation};

/// The size of a handle and its table entry, rounded up.
const HANDLE_BYTES: usize = 256;
/// A header's slot in its map, apart from its text.
const HEADER_BYTES: usize = 128;
/// An open file's kernel structures.
const FILE_BYTES: usize = 1024;
/// An ordinary request stays below this. It is not charged, so that no request fails for what another allocated.
const FREE_BYTES: usize = 128 << 10;
/// All containers share the runtime's `RLIMIT_NOFILE`.
const OPEN_FILES_MAX: usize = 2048;
/// Larger tables are measured less often, in proportion.
const ENTRIES_PER_TICK: usize = 512;

/// The write size of an outgoing HTTP body once the instance has used up its large ones. The body buffers two writes.
pub(crate) const SMALL_BODY_CHUNK_BYTES: usize = 16 << 10;

/// The charge for one instance's resource table.
pub(crate) struct HostResources {
    budget: Arc<MemoryBudget>,
    reservation: Option<Reservation>,
    ticks_to_skip: usize,
}

impl HostResources {
    pub fn new(budget: Arc<MemoryBudget>) -> Self {
        Self { budget, reservation: None, ticks_to_skip: 0 }
    }

    /// Updates the charge. An error traps the instance.
    pub fn on_tick(&mut self, table: &mut ResourceTable) -> wasmtime::Result<()> {
        if let Some(remaining) = self.ticks_to_skip.checked_sub(1) {
            self.ticks_to_skip = remaining;
            return Ok(());
        }

        let mut entries = 0;
        let mut files = 0;
        let mut bytes = 0;
        for entry in table.iter_mut().map(|(_, entry)| entry.into_entry_mut()) {
            entries += 1;
            files += usize::from(entry.is::<Descriptor>());
            bytes += HANDLE_BYTES + heap_bytes(entry);
        }
        self.ticks_to_skip = (entries / ENTRIES_PER_TICK).min(8);
        ensure!(files <= OPEN_FILES_MAX, "the guest has more than {OPEN_FILES_MAX} open files");

        let bytes = bytes.saturating_sub(FREE_BYTES);
        match &mut self.reservation {
            Some(reservation) => reservation.resize(bytes)?,
            None if bytes > 0 => self.reservation = Some(self.budget.reserve(bytes)?),
            None => {}
        }
        Ok(())
    }
}

/// Estimates the memory that a table entry owns.
fn heap_bytes(entry: &dyn Any) -> usize {
    let body = |has_body: bool| if has_body { 2 * SMALL_BODY_CHUNK_BYTES } else { 0 };

    if let Some(fields) = entry.downcast_ref::<FieldMap>() {
        header_bytes(fields)
    } else if let Some(request) = entry.downcast_ref::<p2::types::HostOutgoingRequest>() {
        let target = [&request.authority, &request.path_with_query].into_iter().flatten().map(String::len);
        header_bytes(&request.headers) + target.sum::<usize>() + body(request.body.is_some())
    } else if let Some(response) = entry.downcast_ref::<p2::types::HostOutgoingResponse>() {
        header_bytes(&response.headers) + body(response.body.is_some())
    } else if let Some(response) = entry.downcast_ref::<p2::types::HostIncomingResponse>() {
        header_bytes(&response.headers) + body(response.body.is_some())
    } else if let Some(request) = entry.downcast_ref::<p3::Request>() {
        header_bytes(&request.headers) + request.path_with_query.as_ref().map_or(0, |path| path.as_str().len())
    } else if let Some(response) = entry.downcast_ref::<p3::Response>() {
        header_bytes(&response.headers)
    } else if entry.is::<Descriptor>() {
        FILE_BYTES
    } else {
        body(entry.is::<p2::types::HostFutureIncomingResponse>() || entry.is::<p2::body::HostIncomingBody>())
    }
}

fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len()).sum()
}
