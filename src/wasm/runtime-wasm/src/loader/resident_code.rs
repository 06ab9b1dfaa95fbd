//! Measures how much of a program's mapped machine code and data is in memory.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// One measurement serves all of a program's containers in a list of statistics.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(1);
/// `/proc/self/pagemap` has an entry of this size for each page.
const ENTRY_BYTES: usize = size_of::<u64>();
const PRESENT: u64 = 1 << 63;

/// The latest measurement of one program.
#[derive(Debug, Default)]
pub(crate) struct ResidentCode(Mutex<Option<(Instant, u64)>>);

impl ResidentCode {
    /// Returns the resident bytes of `mappings`, or 0 if the kernel does not report them.
    pub fn bytes(&self, mappings: impl IntoIterator<Item = Range<*const u8>>) -> u64 {
        let mut latest = self.0.lock();
        match *latest {
            Some((measured_at, bytes)) if measured_at.elapsed() < MEASUREMENT_LIFETIME => bytes,
            _ => latest.insert((Instant::now(), mappings.into_iter().flat_map(measure).sum())).1,
        }
    }
}

fn measure(mapping: Range<*const u8>) -> io::Result<u64> {
    let page_bytes = rustix::param::page_size();
    let pages = mapping.start.addr() / page_bytes..mapping.end.addr().div_ceil(page_bytes);
    let mut entries = vec![0; pages.len() * ENTRY_BYTES];
    File::open("/proc/self/pagemap")?.read_exact_at(&mut entries, (pages.start * ENTRY_BYTES) as u64)?;

    let (entries, _) = entries.as_chunks::<ENTRY_BYTES>();
    let resident = entries.iter().filter(|entry| u64::from_ne_bytes(**entry) & PRESENT != 0);
    Ok((resident.count() * page_bytes) as u64)
}
