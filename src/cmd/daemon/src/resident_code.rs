//! Unmaps the executable's code and constants once, after start-up.
//!
//! Most of the pages that start-up has touched are not used again, but count as resident until the kernel needs the
//! memory. Unmapping leaves them in the page cache, from which a minor fault maps those that are still in use. It
//! therefore lowers RSS and PSS, but frees nothing by itself and does not shrink the working set.

use std::{ffi::c_void, fs, ops::Range, ptr, time::Duration};

use rustix::mm::{Advice, madvise};

/// The time after readiness in which controllers and watches run for the first time.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Returns a future that unmaps the pages after [`SETTLE_TIME`]. Only this call needs `/proc`, so a worker can make it
/// before it confines itself.
pub fn unmap_when_settled() -> impl Future<Output = ()> {
    let ranges = executable_ranges();
    async move {
        tokio::time::sleep(SETTLE_TIME).await;
        unmap(&ranges);
    }
}

fn executable_ranges() -> Vec<Range<usize>> {
    let smaps = fs::read("/proc/self/smaps").unwrap_or_default();
    clean_ranges(&String::from_utf8_lossy(&smaps), (unmap as *const ()).addr())
}

fn unmap(ranges: &[Range<usize>]) {
    for range in ranges {
        let start = ptr::without_provenance_mut::<c_void>(range.start);
        // SAFETY: the range is a read-only mapping of the executable without modified pages, and lasts as long as the
        // process. The next access maps the same contents. After a failure, the pages merely stay mapped.
        let _ = unsafe { madvise(start, range.len(), Advice::LinuxDontNeed) };
    }
}

/// Returns the read-only mappings of the file that is mapped at `address`. It omits those with modified pages, whose
/// contents would be lost: relocated data, and code with a debugger's breakpoints.
fn clean_ranges(smaps: &str, address: usize) -> Vec<Range<usize>> {
    let mut mappings: Vec<Mapping<'_>> = Vec::new();
    for line in smaps.lines() {
        mappings.extend(Mapping::parse(line));
        if let Some(size) = line.strip_prefix("Anonymous:").or_else(|| line.strip_prefix("Swap:"))
            && let Some(mapping) = mappings.last_mut()
        {
            mapping.zero_counters += u8::from(size.trim() == "0 kB");
        }
    }

    // An executable that has unpacked itself runs from anonymous memory, which has inode 0.
    let own = mappings.iter().find(|mapping| mapping.range.contains(&address) && mapping.inode != "0");
    let Some(own) = own else { return Vec::new() };

    let same_file = mappings.iter().filter(|mapping| mapping.device == own.device && mapping.inode == own.inode);
    same_file.filter(|mapping| mapping.is_clean()).map(|mapping| mapping.range.clone()).collect()
}

/// An entry of `/proc/self/smaps`.
struct Mapping<'a> {
    range: Range<usize>,
    permissions: &'a str,
    device: &'a str,
    inode: &'a str,
    /// How many of `Anonymous` and `Swap` are present and 0.
    zero_counters: u8,
}

impl<'a> Mapping<'a> {
    /// Parses the first line: `START-END PERMISSIONS OFFSET DEVICE INODE PATH`.
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        let (start, end) = fields.next()?.split_once('-')?;
        Some(Self {
            range: usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?,
            permissions: fields.next()?,
            device: fields.nth(1)?,
            inode: fields.next()?,
            zero_counters: 0,
        })
    }

    fn is_clean(&self) -> bool {
        matches!(self.permissions, "r--p" | "r-xp") && self.zero_counters == 2
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{hint::black_box, os::unix::fs::FileExt};

    use super::*;

    const MIB: usize = 1 << 20;

    fn entry(header: &str, anonymous: u32, swap: u32) -> String {
        format!("{header}\nRss:      64 kB\nAnonymous:    {anonymous} kB\nSwap:    {swap} kB\nVmFlags: rd mr\n")
    }

    pub(crate) fn is_mapped(byte: *const u8) -> bool {
        let page = byte.addr() / rustix::param::page_size();
        let mut entry = [0; 8];
        fs::File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, page as u64 * 8).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn only_unmodified_read_only_mappings_of_the_executable_are_selected() {
        let smaps = [
            entry("1000-2000 r--p 00000000 fe:00 7 /opt/my dir/coracle (deleted)", 0, 0),
            entry("2000-3000 r-xp 00001000 fe:00 7 /opt/my dir/coracle (deleted)", 0, 0),
            entry("3000-4000 r--p 00002000 fe:00 7 /relocated", 4, 0),
            entry("4000-5000 r--p 00003000 fe:00 7 /relocated-and-swapped", 0, 4),
            entry("5000-6000 rw-p 00004000 fe:00 7 /writable", 0, 0),
            entry("6000-7000 r-xp 00000000 fe:00 8 /guest.cwasm", 0, 0),
            entry("7000-8000 r-xp 00000000 fe:01 7 /other-device", 0, 0),
            "8000-9000 r--p 00005000 fe:00 7 /without-counters\n".to_owned(),
        ];

        assert_eq!(clean_ranges(&smaps.concat(), 0x2800), [0x1000..0x2000, 0x2000..0x3000]);
    }

    #[test]
    fn code_in_anonymous_memory_selects_nothing() {
        assert!(clean_ranges(&entry("2000-3000 r-xp 00000000 00:00 0", 0, 0), 0x2800).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn constants_are_unmapped_and_keep_their_contents() {
        // A fault may map a whole 2 MiB folio, so no other data may be that close to the byte.
        static CONSTANTS: [u8; 6 * MIB] = [7; 6 * MIB];
        let byte = &CONSTANTS[3 * MIB];
        assert_eq!(*black_box(byte), 7);
        assert!(is_mapped(byte));

        unmap_when_settled().await;

        assert!(!is_mapped(byte));
        assert_eq!(*black_box(byte), 7);
    }
}
