//! The journal's entries: their framing, and the state that results from replaying them.
//!
//! ```text
//!   MAGIC  CRC-32C  LENGTH  KIND  ID-LENGTH  SANDBOX-LENGTH  ID  SANDBOX  BODY
//!   4      4        4       1     1          1                                    bytes; integers are little-endian
//! ```
//!
//! The checksum covers everything after it, and `LENGTH` counts the bytes after it.

use std::{collections::HashMap, iter};

use memchr::memmem;

/// Lets the reader resynchronize after damage. These bytes never occur in UTF-8, so user input cannot forge an entry.
const MAGIC: [u8; 4] = [0xff, 0xc0, 0xff, 0xc1];

/// The type of an entry. The numbers are part of the on-disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A sandbox was created. The body is its record.
    Sandbox = 1,
    /// A sandbox was stopped.
    Stopped = 2,
    /// A container was created. The body is its record.
    Container = 3,
    /// A container is about to start. The body is the start time.
    Started = 4,
    /// A container's start failed.
    StartFailed = 5,
    /// A container exited. The body is its exit record.
    Exited = 6,
    /// A container, or a sandbox with all its containers, was removed.
    Removed = 7,
    /// A container's resources were updated. The body has all of them.
    Resized = 8,
}

impl Kind {
    const ALL: [Self; 8] = [
        Self::Sandbox,
        Self::Stopped,
        Self::Container,
        Self::Started,
        Self::StartFailed,
        Self::Exited,
        Self::Removed,
        Self::Resized,
    ];
}

/// One change to a sandbox or container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    pub kind: Kind,
    /// The ID of the sandbox or container, at most 255 bytes.
    pub id: &'a str,
    /// The ID of a new container's sandbox. Empty in other entries.
    pub sandbox: &'a str,
    pub body: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn new(kind: Kind, id: &'a str, body: &'a [u8]) -> Self {
        Self { kind, id, sandbox: "", body }
    }

    /// Appends the framed entry to `output`.
    pub fn encode(&self, output: &mut Vec<u8>) {
        let id_length = |id: &str| u8::try_from(id.len()).expect("IDs are generated or are file names");
        let header = [self.kind as u8, id_length(self.id), id_length(self.sandbox)];
        let parts = [&header, self.id.as_bytes(), self.sandbox.as_bytes(), self.body];
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let length = u32::try_from(length).expect("CRI messages are smaller than 4 GiB").to_le_bytes();
        let checksum = parts.iter().fold(crc32c::crc32c(&length), |sum, part| crc32c::crc32c_append(sum, part));

        for part in [&MAGIC[..], &checksum.to_le_bytes(), &length].into_iter().chain(parts) {
            output.extend_from_slice(part);
        }
    }

    /// Decodes the entry that follows a magic number, and returns the bytes after it.
    fn decode(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (checksum, checked) = bytes.split_first_chunk()?;
        let (length, rest) = checked.split_first_chunk()?;
        let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*length).try_into().ok()?)?;
        if crc32c::crc32c(&checked[..length.len() + payload.len()]) != u32::from_le_bytes(*checksum) {
            return None;
        }

        let (&[kind, id_length, sandbox_length], payload) = payload.split_first_chunk()?;
        let (id, payload) = payload.split_at_checked(id_length.into())?;
        let (sandbox, body) = payload.split_at_checked(sandbox_length.into())?;
        let kind = Kind::ALL.into_iter().find(|known| *known as u8 == kind)?;
        Some((Self { kind, id: str::from_utf8(id).ok()?, sandbox: str::from_utf8(sandbox).ok()?, body }, rest))
    }
}

/// Iterates over the intact entries of a journal, skipping torn and corrupt ones.
pub(super) fn entries(mut bytes: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    let magic = memmem::Finder::new(&MAGIC);
    iter::from_fn(move || {
        loop {
            bytes = &bytes[magic.find(bytes)? + MAGIC.len()..];
            if let Some((entry, rest)) = Entry::decode(bytes) {
                bytes = rest;
                return Some(entry);
            }
        }
    })
}

/// The current entries of a sandbox that has not been removed.
#[derive(Debug)]
pub(super) struct LiveSandbox<'a> {
    pub created: Entry<'a>,
    pub stopped: Option<Entry<'a>>,
    pub containers: Vec<LiveContainer<'a>>,
}

/// The current entries of a container that has not been removed.
#[derive(Debug)]
pub(super) struct LiveContainer<'a> {
    pub created: Entry<'a>,
    pub started: Option<Entry<'a>>,
    pub resized: Option<Entry<'a>>,
    pub exited: Option<Entry<'a>>,
}

impl<'a> LiveSandbox<'a> {
    /// Returns the entries that reproduce this sandbox and its containers.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'a>> {
        let containers = self.containers.iter().flat_map(|it| [Some(it.created), it.started, it.resized, it.exited]);
        [Some(self.created), self.stopped].into_iter().chain(containers).flatten()
    }
}

/// Replays a journal without decoding its records. Sandboxes and containers are returned in the order of creation.
pub(super) fn replay(bytes: &[u8]) -> Vec<LiveSandbox<'_>> {
    let mut sandboxes: HashMap<&str, (usize, LiveSandbox<'_>)> = HashMap::new();
    let mut containers: HashMap<&str, (usize, LiveContainer<'_>)> = HashMap::new();

    for (position, entry) in entries(bytes).enumerate() {
        let container = containers.get_mut(entry.id).map(|(_, container)| container);
        match (entry.kind, container) {
            (Kind::Sandbox, _) => {
                let sandbox = LiveSandbox { created: entry, stopped: None, containers: Vec::new() };
                sandboxes.insert(entry.id, (position, sandbox));
            }
            (Kind::Stopped, _) => {
                if let Some((_, sandbox)) = sandboxes.get_mut(entry.id) {
                    sandbox.stopped = Some(entry);
                }
            }
            (Kind::Container, _) => {
                containers.insert(
                    entry.id,
                    (position, LiveContainer { created: entry, started: None, resized: None, exited: None }),
                );
            }
            (Kind::Started, Some(container)) => container.started = Some(entry),
            (Kind::StartFailed, Some(container)) => container.started = None,
            (Kind::Resized, Some(container)) => container.resized = Some(entry),
            (Kind::Exited, Some(container)) => container.exited = Some(entry),
            (Kind::Started | Kind::StartFailed | Kind::Resized | Kind::Exited, None) => {}
            (Kind::Removed, Some(_)) => {
                containers.remove(entry.id);
            }
            (Kind::Removed, None) => {
                sandboxes.remove(entry.id);
            }
        }
    }

    for container in in_order(containers) {
        if let Some((_, sandbox)) = sandboxes.get_mut(container.created.sandbox) {
            sandbox.containers.push(container);
        }
    }
    in_order(sandboxes).collect()
}

fn in_order<T>(objects: HashMap<&str, (usize, T)>) -> impl Iterator<Item = T> {
    let mut objects: Vec<_> = objects.into_values().collect();
    objects.sort_unstable_by_key(|(position, _)| *position);
    objects.into_iter().map(|(_, object)| object)
}
