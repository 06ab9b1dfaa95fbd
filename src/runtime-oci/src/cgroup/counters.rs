//! The cgroup counters that only a metrics scrape reads.

use std::{collections::BTreeMap, fs, time::Duration};

use super::{Cgroup, usage::parse_keyed};

/// A cgroup's counters beyond its [`Usage`](super::Usage). Those that the kernel does not keep are zero.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// The page cache in bytes.
    pub cache_bytes: u64,
    /// Swap usage in bytes.
    pub swap_bytes: u64,
    /// The highest memory usage in bytes.
    pub peak_memory_bytes: u64,
    /// The processes that the OOM killer has killed.
    pub oom_kills: u64,
    /// The quota periods in which the cgroup was runnable. Zero without a CPU limit.
    pub periods: u64,
    /// The periods in which it was throttled.
    pub throttled_periods: u64,
    /// The time for which it was throttled.
    pub throttled_time: Duration,
    /// Block I/O by device, such as `/dev/sda`.
    pub disks: Vec<(String, DiskIo)>,
}

/// The completed I/O of one block device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskIo {
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// By `MAJOR:MINOR`.
type Disks = BTreeMap<String, DiskIo>;

impl Cgroup {
    /// Reads the current counters.
    pub fn counters(&self) -> Counters {
        let (memory, cpu) = (self.read("memory.stat"), self.read("cpu.stat"));
        let first_number = |names: [&str; 2]| names.iter().find_map(|name| self.read_number(name));
        let throttled_time = parse_keyed(&cpu, "throttled_usec").map(Duration::from_micros);
        let throttled_time = throttled_time.or_else(|| parse_keyed(&cpu, "throttled_time").map(Duration::from_nanos));
        let disks = if self.is_unified() {
            parse_v2_io(&self.read("io.stat"))
        } else {
            parse_v1_io(&self.read("blkio.throttle.io_serviced"), &self.read("blkio.throttle.io_service_bytes"))
        };

        Counters {
            cache_bytes: parse_keyed(&memory, "total_cache").or_else(|| parse_keyed(&memory, "file")).unwrap_or(0),
            swap_bytes: parse_keyed(&memory, "total_swap")
                .or_else(|| self.read_number("memory.swap.current"))
                .unwrap_or(0),
            peak_memory_bytes: first_number(["memory.peak", "memory.max_usage_in_bytes"]).unwrap_or(0),
            oom_kills: self.oom_kills(),
            periods: parse_keyed(&cpu, "nr_periods").unwrap_or(0),
            throttled_periods: parse_keyed(&cpu, "nr_throttled").unwrap_or(0),
            throttled_time: throttled_time.unwrap_or_default(),
            disks: disks.into_iter().map(|(number, io)| (device_path(number), io)).collect(),
        }
    }
}

/// Falls back to the device's number.
fn device_path(number: String) -> String {
    let link = fs::read_link(format!("/sys/dev/block/{number}")).ok();
    link.and_then(|link| Some(format!("/dev/{}", link.file_name()?.to_str()?))).unwrap_or(number)
}

/// Parses lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn parse_v2_io(text: &str) -> Disks {
    let parse = |line: &str| {
        let (device, fields) = line.split_once(' ')?;
        let field = |key: &str| fields.split(' ').find_map(|field| field.strip_prefix(key)?.parse().ok());
        let (read_bytes, written_bytes) = (field("rbytes=")?, field("wbytes=")?);
        Some((device.to_owned(), DiskIo { reads: field("rios=")?, writes: field("wios=")?, read_bytes, written_bytes }))
    };
    text.lines().filter_map(parse).collect()
}

/// Parses two files with lines such as `8:0 Read 4096`.
fn parse_v1_io(operations: &str, bytes: &str) -> Disks {
    let parse = |device: &str| {
        let field = |text: &str, key: &str| {
            let prefix = format!("{device} {key} ");
            text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
        };
        let (reads, writes) = (field(operations, "Read")?, field(operations, "Write")?);
        let io = DiskIo { reads, writes, read_bytes: field(bytes, "Read")?, written_bytes: field(bytes, "Write")? };
        Some((device.to_owned(), io))
    };
    operations.lines().filter_map(|line| parse(line.split_once(" Read ")?.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_io_is_the_same_in_both_cgroup_versions() {
        let expected =
            Disks::from([("8:0".to_owned(), DiskIo { reads: 1, writes: 2, read_bytes: 30, written_bytes: 40 })]);
        assert_eq!(parse_v2_io("8:0 rbytes=30 wbytes=40 rios=1 wios=2 dbytes=0 dios=0\n253:0 \n"), expected);
        let v1 = |read, write| format!("8:0 Read {read}\n8:0 Write {write}\n8:0 Sync 9\n8:0 Total 9\nTotal 9\n");
        assert_eq!(parse_v1_io(&v1(1, 2), &v1(30, 40)), expected);
    }
}
