//! Measures the node's memory, on which the kubelet's eviction and the runtime's memory budget must agree.

use std::{
    fs::File,
    io::{self, Write},
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::fs::FileExt,
    },
    path::{Path, PathBuf},
};

use mount_utils::detached_mount::DetachedMount;
use rustix::fs::{
    MemfdFlags, Mode, OFlags, SealFlags, StatVfsMountFlags, fchmod, fcntl_add_seals, fstatvfs, memfd_create,
};

/// The limit, usage and statistics files of the root cgroup, for v2 and v1.
const CGROUP_FILES: [[&str; 3]; 2] = [
    ["memory.max", "memory.current", "memory.stat"],
    ["memory/memory.limit_in_bytes", "memory/memory.usage_in_bytes", "memory/memory.stat"],
];
/// Holds any of the files.
const FILE_BYTES_MAX: usize = 8192;

/// A node's memory in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// The part that is free or reclaimable.
    pub available: u64,
    /// The cgroup's active page cache, which `available` excludes. It is zero for a host, where the kernel's estimate covers it.
    pub active_cache: u64,
    /// The RAM, or the limit of the enclosing cgroup if that is lower.
    pub capacity: u64,
}

/// The descriptors that a process needs to take part in the node's memory budget. They can be passed to one that has no `/sys`.
#[derive(Debug)]
pub struct Source {
    pipe: OwnedFd,
    files: Files,
}

#[derive(Debug)]
struct Files {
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
    /// Starts a budget. It opens `/proc/meminfo`, and the files of the cgroup that is mounted at `/sys/fs/cgroup` if there are any.
    ///
    /// # Errors
    /// Fails if `/proc` is missing or the process is out of descriptors.
    pub fn open() -> io::Result<Self> {
        let (reader, _writer) = io::pipe()?;
        Ok(Self { pipe: reopen(reader.as_fd())?, files: Files::open()? })
    }

    /// Returns two or five descriptors for [`Self::from_descriptors`] in one untrusted process.
    ///
    /// Close them once they are sent, because the process's locks on [`Self::pipe`] last until the last copy is closed. The files
    /// are on read-only mounts, because root could otherwise change their modes, or reopen the cgroup's limit for writing through
    /// `/proc/self/fd`. If this process cannot create such mounts, the limit is a sealed copy, which misses later changes.
    ///
    /// # Errors
    /// Fails if the limit cannot be read or the process is out of descriptors.
    pub fn to_descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        let gauge = |file: &File| on_read_only_mount(file).or_else(|_| file.try_clone());
        let mut descriptors = vec![self.open_pipe()?, gauge(&self.files.meminfo)?.into()];
        if let Some(Cgroup { limit, usage, statistics }) = &self.files.cgroup {
            let limit = on_read_only_mount(limit).or_else(|_| sealed_copy(limit))?;
            descriptors.extend([limit, gauge(usage)?, gauge(statistics)?].map(OwnedFd::from));
        }
        Ok(descriptors)
    }

    /// Takes the result of [`Self::to_descriptors`], in the same order.
    ///
    /// # Errors
    /// Fails if there are neither two nor five descriptors.
    pub fn from_descriptors(descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let mut files = descriptors.into_iter().map(File::from);
        let (pipe, meminfo, cgroup) = match [(); 6].map(|()| files.next()) {
            [Some(pipe), Some(meminfo), None, ..] => (pipe, meminfo, None),
            [Some(pipe), Some(meminfo), Some(limit), Some(usage), Some(statistics), None] => {
                (pipe, meminfo, Some(Cgroup { limit, usage, statistics }))
            }
            _ => return Err(io::Error::new(io::ErrorKind::InvalidInput, "expected two or five descriptors")),
        };
        Ok(Self { pipe: pipe.into(), files: Files { meminfo, cgroup } })
    }

    /// Measures the host, or the enclosing cgroup if its limit is lower.
    pub fn read(&self) -> Option<Memory> {
        self.files.read()
    }

    /// Returns the non-blocking, readable and writable pipe through which the processes of a budget coordinate.
    pub fn pipe(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }

    /// Opens [`Self::pipe`] again, with locks and flags of its own.
    ///
    /// # Errors
    /// Fails if the process is out of descriptors.
    pub fn open_pipe(&self) -> io::Result<OwnedFd> {
        // Another process may have changed the mode, which would lock out a runtime that is not root.
        fchmod(&self.pipe, Mode::RUSR | Mode::WUSR)?;
        reopen(self.pipe())
    }
}

impl Files {
    fn open() -> io::Result<Self> {
        let cgroup = CGROUP_FILES.iter().find_map(|[limit, usage, statistics]| {
            let open = |name: &str| File::open(Path::new("/sys/fs/cgroup").join(name)).ok();
            Some(Cgroup { limit: open(limit)?, usage: open(usage)?, statistics: open(statistics)? })
        });
        Ok(Self { meminfo: File::open("/proc/meminfo")?, cgroup })
    }

    fn read(&self) -> Option<Memory> {
        let text = read_file(&self.meminfo).ok()?;
        let available = meminfo(&text, "MemAvailable")?;
        let host = Memory { available, active_cache: 0, capacity: meminfo(&text, "MemTotal")? };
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
        // In version 1, only the keys with the prefix include descendants.
        let cache = |key: &str| field(&format!("total_{key} ")).or_else(|| field(&format!("{key} "))).unwrap_or(0);

        let available = capacity.saturating_sub(used.saturating_sub(cache("inactive_file"))).min(host.available);
        Some(Memory { available, active_cache: cache("active_file").min(host.available - available), capacity })
    }
}

/// Measures the node once. See [`Source::read`].
pub fn read() -> Option<Memory> {
    Files::open().ok()?.read()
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

fn reopen(pipe: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(magic_link(pipe), flags, Mode::empty())?)
}

fn magic_link(fd: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

fn on_read_only_mount(file: &File) -> io::Result<File> {
    if fstatvfs(file)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return file.try_clone();
    }

    let mount = DetachedMount::open(&magic_link(file.as_fd()))?;
    mount.set_read_only()?;
    File::open(magic_link(mount.as_fd()))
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
    const HOST: Memory = Memory { available: 4096, active_cache: 0, capacity: 8192 };

    fn source(contents: &[&str]) -> io::Result<Source> {
        let file = |content: &&str| {
            let mut file = tempfile::tempfile().expect("create a file");
            file.write_all(content.as_bytes()).expect("write the file");
            OwnedFd::from(file)
        };
        let pipe = Source::open()?.open_pipe()?;
        Source::from_descriptors([pipe].into_iter().chain(contents.iter().map(file)).collect())
    }

    fn measure(contents: &[&str]) -> Option<Memory> {
        source(contents).expect("one or four files").read()
    }

    #[test]
    fn cgroup_counts_only_if_its_limit_is_below_the_ram() {
        assert_eq!(measure(&[MEMINFO]), Some(HOST));
        assert_eq!(measure(&[MEMINFO, "max\n", "700\n", ""]), Some(HOST));
        assert_eq!(measure(&[MEMINFO, "9000\n", "700\n", ""]), Some(HOST));
        assert_eq!(measure(&[MEMINFO, "1000\n", "700\n", ""]), Some(Memory { available: 300, capacity: 1000, ..HOST }));
    }

    #[test]
    fn inactive_page_cache_is_available_and_active_page_cache_is_not() {
        let memory = |available, active_cache| Some(Memory { available, active_cache, capacity: 1000 });
        let version_1 = "inactive_file 50\nactive_file 9\ntotal_inactive_file 200\ntotal_active_file 20\n";

        assert_eq!(measure(&[MEMINFO, "1000\n", "700\n", "inactive_file 50\nactive_file 9\n"]), memory(350, 9));
        assert_eq!(measure(&[MEMINFO, "1000\n", "700\n", version_1]), memory(500, 20));
    }

    #[test]
    fn descriptors_measure_the_same_and_cannot_change_the_limit() {
        let original = source(&[MEMINFO, "1000\n", "700\n", ""]).expect("four files");

        let copy = Source::from_descriptors(original.to_descriptors().expect("duplicate")).expect("four files");

        assert_eq!(copy.read(), original.read());
        assert!(copy.files.cgroup.expect("a cgroup").limit.write_at(b"9", 0).is_err());
    }

    #[test]
    fn descriptors_of_root_are_on_read_only_mounts() {
        let source = Source::open().expect("open the files");
        if on_read_only_mount(&source.files.meminfo).is_err() {
            // This user cannot mount, and does not own the files either.
            return;
        }

        for descriptor in &source.to_descriptors().expect("duplicate")[1..] {
            let flags = rustix::fs::fstatvfs(descriptor).expect("statvfs").f_flag;
            assert!(flags.contains(rustix::fs::StatVfsMountFlags::RDONLY));
        }
    }

    #[test]
    fn wrong_number_of_descriptors_is_rejected() {
        for count in [0, 2, 3, 5] {
            assert!(source(&vec![""; count]).is_err(), "{count}");
        }
    }
}
