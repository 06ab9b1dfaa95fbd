//! Measures the node's memory, on which the kubelet's eviction and the runtime's memory budget must agree.

use std::{
    fs::File,
    io::{self, Write},
    os::{fd::OwnedFd, unix::fs::FileExt},
    path::Path,
};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

/// The limit, usage and statistics files of the root cgroup, for v2 and v1.
const CGROUP_FILES: [[&str; 3]; 2] = [
    ["memory.max", "memory.current", "memory.stat"],
    ["memory/memory.limit_in_bytes", "memory/memory.usage_in_bytes", "memory/memory.stat"],
];
/// The keys of the inactive page cache in `memory.stat`. Version 1 has both, and only the first includes descendants.
const INACTIVE_FILE_KEYS: [&str; 2] = ["total_inactive_file ", "inactive_file "];
/// Holds any of the files.
const FILE_BYTES_MAX: usize = 8192;

/// A node's memory in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// The part that is free or reclaimable.
    pub available: u64,
    /// The RAM, or the limit of the enclosing cgroup if that is lower.
    pub capacity: u64,
}

/// The open files from which the node's memory is measured. They can be passed to a process that has no `/sys`.
#[derive(Debug)]
pub struct Source {
    meminfo: File,
    cgroup: Option<Cgroup>,
}

#[derive(Debug)]
struct Cgroup {
    limit: File,
    usage: File,
    statistics: File,
}

impl Source {
    /// Opens `/proc/meminfo` and the files of the cgroup that is mounted at `/sys/fs/cgroup`, if it has a memory controller.
    ///
    /// # Errors
    /// Fails if `/proc/meminfo` cannot be opened.
    pub fn open() -> io::Result<Self> {
        let cgroup = CGROUP_FILES.iter().find_map(|[limit, usage, statistics]| {
            let open = |name: &str| File::open(Path::new("/sys/fs/cgroup").join(name)).ok();
            Some(Cgroup { limit: open(limit)?, usage: open(usage)?, statistics: open(statistics)? })
        });
        Ok(Self { meminfo: File::open("/proc/meminfo")?, cgroup })
    }

    /// Returns one or four descriptors for [`Self::from_descriptors`] in an untrusted process.
    ///
    /// The cgroup's limit is a sealed copy, because root could reopen the real file for writing through `/proc/self/fd`.
    ///
    /// # Errors
    /// Fails if the limit cannot be read or the process is out of descriptors.
    pub fn to_descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        let mut files = vec![self.meminfo.try_clone()?];
        if let Some(Cgroup { limit, usage, statistics }) = &self.cgroup {
            files.extend([sealed_copy(limit)?, usage.try_clone()?, statistics.try_clone()?]);
        }
        Ok(files.into_iter().map(OwnedFd::from).collect())
    }

    /// Takes the result of [`Self::to_descriptors`], in the same order.
    ///
    /// # Errors
    /// Fails if there are neither one nor four descriptors.
    pub fn from_descriptors(descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let mut files = descriptors.into_iter().map(File::from);
        match [(); 5].map(|()| files.next()) {
            [Some(meminfo), None, ..] => Ok(Self { meminfo, cgroup: None }),
            [Some(meminfo), Some(limit), Some(usage), Some(statistics), None] => {
                Ok(Self { meminfo, cgroup: Some(Cgroup { limit, usage, statistics }) })
            }
            _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "expected one or four descriptors")),
        }
    }

    /// Measures the host, or the enclosing cgroup if its limit is lower.
    pub fn read(&self) -> Option<Memory> {
        let text = read_file(&self.meminfo).ok()?;
        let host = Memory { available: meminfo(&text, "MemAvailable")?, capacity: meminfo(&text, "MemTotal")? };
        Some(self.cgroup.as_ref().and_then(|cgroup| cgroup.read(host)).unwrap_or(host))
    }
}

impl Cgroup {
    /// Returns `None` unless the limit is lower than the host's RAM.
    fn read(&self, host: Memory) -> Option<Memory> {
        let number = |file: &File| read_file(file).ok()?.trim().parse::<u64>().ok();
        let capacity = number(&self.limit).filter(|limit| *limit < host.capacity)?;
        let used = number(&self.usage)?;

        let statistics = read_file(&self.statistics).ok()?;
        let field = |key: &str| statistics.lines().find_map(|line| line.strip_prefix(key)?.trim().parse::<u64>().ok());
        let cached = INACTIVE_FILE_KEYS.into_iter().find_map(field).unwrap_or(0);

        let available = capacity.saturating_sub(used.saturating_sub(cached));
        Some(Memory { available: available.min(host.available), capacity })
    }
}

/// Measures the node once. See [`Source::read`].
pub fn read() -> Option<Memory> {
    Source::open().ok()?.read()
}

/// Returns a field of `/proc/meminfo` in bytes.
pub fn meminfo(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Reads with a single `pread`, because other processes share the file's offset and the kernel's buffer for it.
fn read_file(file: &File) -> io::Result<String> {
    let mut buffer = [0; FILE_BYTES_MAX];
    let length = file.read_at(&mut buffer, 0)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn sealed_copy(file: &File) -> io::Result<File> {
    let mut copy = File::from(memfd_create("memory-limit", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    copy.write_all(read_file(file)?.as_bytes())?;
    fcntl_add_seals(&copy, SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL)?;
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: &str = "MemTotal:  8 kB\nMemFree:  1 kB\nMemAvailable:  4 kB\n";
    const HOST: Memory = Memory { available: 4096, capacity: 8192 };

    fn source(contents: &[&str]) -> io::Result<Source> {
        let file = |content: &&str| {
            let mut file = tempfile::tempfile().expect("create a file");
            file.write_all(content.as_bytes()).expect("write the file");
            OwnedFd::from(file)
        };
        Source::from_descriptors(contents.iter().map(file).collect())
    }

    fn measure(contents: &[&str]) -> Option<Memory> {
        source(contents).expect("one or four files").read()
    }

    #[test]
    fn cgroup_counts_only_if_its_limit_is_below_the_ram() {
        assert_eq!(measure(&[MEMINFO]), Some(HOST));
        assert_eq!(measure(&[MEMINFO, "max\n", "700\n", ""]), Some(HOST));
        assert_eq!(measure(&[MEMINFO, "9000\n", "700\n", ""]), Some(HOST));
        assert_eq!(measure(&[MEMINFO, "1000\n", "700\n", ""]), Some(Memory { available: 300, capacity: 1000 }));
    }

    #[test]
    fn inactive_page_cache_is_available() {
        let available = |statistics| measure(&[MEMINFO, "1000\n", "700\n", statistics]).map(|memory| memory.available);

        assert_eq!(available("active_file 9\ninactive_file 50\n"), Some(350));
        assert_eq!(available("inactive_file 50\ntotal_inactive_file 200\n"), Some(500));
    }

    #[test]
    fn descriptors_measure_the_same_and_cannot_change_the_limit() {
        let original = source(&[MEMINFO, "1000\n", "700\n", ""]).expect("four files");

        let copy = Source::from_descriptors(original.to_descriptors().expect("duplicate")).expect("four files");

        assert_eq!(copy.read(), original.read());
        assert!(copy.cgroup.expect("a cgroup").limit.write_at(b"9", 0).is_err());
    }

    #[test]
    fn wrong_number_of_descriptors_is_rejected() {
        for count in [0, 2, 3, 5] {
            assert!(source(&vec![""; count]).is_err(), "{count}");
        }
    }
}
