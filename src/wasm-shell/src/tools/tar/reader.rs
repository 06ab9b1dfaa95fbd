//! Reads the members of a ustar, pax or GNU archive from a stream.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::PathBuf};

use tar::{EntryType, Header};

use super::{BLOCK_BYTES, padding};
use crate::Input;

/// Maximum size of a pax header or GNU long name.
const EXTENSION_BYTES_MAX: u64 = 64 * 1024;

pub(super) struct Member {
    pub kind: EntryType,
    pub path: PathBuf,
    /// The target of a symlink or hard link.
    pub link: PathBuf,
    pub mode: u32,
    pub mtime: i64,
}

pub(super) struct Reader {
    input: Input,
    /// The unread data of the current member.
    remaining: u64,
    padding: usize,
}

/// The fields that extended headers override for the next member.
#[derive(Default)]
struct Overrides {
    path: Option<PathBuf>,
    link: Option<PathBuf>,
    size: Option<u64>,
    is_sparse: bool,
}

impl Reader {
    pub fn new(input: Input) -> Self {
        Self { input, remaining: 0, padding: 0 }
    }

    /// Skips to the next member. An archive without its end marker is truncated, which is an error.
    pub async fn next_member(&mut self) -> io::Result<Option<Member>> {
        let mut overrides = Overrides::default();
        while let Some(header) = self.next_header().await? {
            match header.entry_type() {
                EntryType::GNULongName => overrides.path = Some(to_path(&self.read_extension().await?)),
                EntryType::GNULongLink => overrides.link = Some(to_path(&self.read_extension().await?)),
                EntryType::XHeader => {
                    overrides
                        .apply_pax(&self.read_extension().await?)
                        .ok_or_else(|| invalid("malformed pax header"))?;
                }
                EntryType::XGlobalHeader => {}
                kind => {
                    if let Some(size) = overrides.size {
                        (self.remaining, self.padding) = (size, padding(size));
                    }
                    return Ok(Some(Member {
                        kind: if overrides.is_sparse { EntryType::GNUSparse } else { kind },
                        path: overrides.path.unwrap_or_else(|| to_path(&header.path_bytes())),
                        link: overrides.link.unwrap_or_else(|| to_path(&header.link_name_bytes().unwrap_or_default())),
                        mode: header.mode()?,
                        mtime: header.mtime()?.try_into().unwrap_or(0),
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Reads the next part of the current member's data, which is empty at its end.
    pub async fn read_data(&mut self) -> io::Result<Vec<u8>> {
        if self.remaining == 0 {
            return Ok(Vec::new());
        }
        let chunk = self.read_some(usize::try_from(self.remaining).unwrap_or(usize::MAX)).await?;
        self.remaining -= chunk.len() as u64;
        Ok(chunk)
    }

    async fn next_header(&mut self) -> io::Result<Option<Header>> {
        while !self.read_data().await?.is_empty() {}
        self.read_exact(self.padding).await?;

        let block = self.read_exact(BLOCK_BYTES).await?;
        if block.iter().all(|byte| *byte == 0) {
            // The end marker has a second block, whose writer would otherwise see a broken pipe.
            let _ = self.read_exact(BLOCK_BYTES).await;
            return Ok(None);
        }

        let header = Header::from_byte_slice(&block).clone();
        let mut expected = header.clone();
        expected.set_cksum();
        if header.cksum().ok() != expected.cksum().ok() {
            return Err(invalid("invalid header checksum; the input is corrupt, compressed or not a tar archive"));
        }

        self.remaining = header.entry_size()?;
        self.padding = padding(self.remaining);
        Ok(Some(header))
    }

    async fn read_extension(&mut self) -> io::Result<Vec<u8>> {
        if self.remaining > EXTENSION_BYTES_MAX {
            return Err(invalid(&format!("extended header is longer than {EXTENSION_BYTES_MAX} bytes")));
        }
        let length = std::mem::take(&mut self.remaining) as usize;
        self.read_exact(length).await
    }

    async fn read_exact(&self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            bytes.extend(self.read_some(length - bytes.len()).await?);
        }
        Ok(bytes)
    }

    async fn read_some(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let chunk = self.input.read_chunk(max_bytes).await?;
        if chunk.is_empty() { Err(invalid("unexpected end of archive")) } else { Ok(chunk) }
    }
}

impl Overrides {
    /// Parses records of the form `LENGTH KEY=VALUE\n`. The `tar` crate's parser fails if a value contains a newline.
    fn apply_pax(&mut self, mut records: &[u8]) -> Option<()> {
        while !records.is_empty() {
            let space = records.iter().position(|byte| *byte == b' ')?;
            let (record, rest) = records.split_at_checked(str::from_utf8(&records[..space]).ok()?.parse().ok()?)?;
            let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
            let equals = pair.iter().position(|byte| *byte == b'=')?;

            match (&pair[..equals], &pair[equals + 1..]) {
                (b"path", value) => self.path = Some(to_path(value)),
                (b"linkpath", value) => self.link = Some(to_path(value)),
                (b"size", value) => self.size = Some(str::from_utf8(value).ok()?.parse().ok()?),
                (key, _) => self.is_sparse |= key.starts_with(b"GNU.sparse."),
            }
            records = rest;
        }
        Some(())
    }
}

/// Converts a name that may be terminated by NUL.
fn to_path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into()
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
