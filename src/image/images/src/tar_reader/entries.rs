//! A streaming tar reader.
//!
//! Only the header layout comes from the `tar` crate. Reading is implemented here for three reasons: extension headers
//! need a size limit, extended attributes may contain any byte, and where tar readers disagree on an entry's size (and
//! so on the entries that follow) this one must agree with containerd, so that an image scanned there has the same
//! contents here.

use std::{
    borrow::Cow,
    io::{self, Read},
};

// This is the type of `rustix::fs`, a module that Windows lacks.
use rustix::event::Timespec;
use tar::Header;

use super::{
    malformed,
    pax::PaxHeader,
    sparse::{self, Extent},
};

pub const BLOCK: usize = 512;
/// Maximum size of each long-name or PAX header.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;

/// The metadata of a tar entry.
#[derive(Debug, Clone)]
pub struct Entry {
    pub path: Vec<u8>,
    /// The target of a symlink or hard link.
    pub link: Vec<u8>,
    pub kind: Kind,
    /// Permission bits, including setuid, setgid and sticky.
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    pub modified: Timespec,
    /// Major and minor number.
    pub device: (u32, u32),
    /// The logical file size. For a sparse file this exceeds the stored size.
    pub size: u64,
    /// The sparse map, or `None` if the file is not sparse.
    pub extents: Option<Vec<Extent>>,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File,
    Directory,
    Symlink,
    HardLink,
    CharDevice,
    BlockDevice,
    Fifo,
}

/// Iterates over the entries of an archive. The current entry's content is read through [`Read`].
pub struct Entries<R> {
    source: R,
    /// Unread content bytes of the current entry. `padding` fills its last block.
    content: u64,
    padding: u64,
}

impl<R: Read> Entries<R> {
    pub fn new(source: R) -> Self {
        Self { source, content: 0, padding: 0 }
    }

    /// Returns the underlying reader at its current position.
    pub fn into_source(self) -> R {
        self.source
    }

    /// Advances to the next entry, skipping any unread content of the current one.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut extended = PaxHeader::default();
        let mut long_path = None;
        let mut long_link = None;
        let mut has_extension = false;
        loop {
            self.skip_content()?;
            let Some(header) = self.header()? else {
                return if has_extension { Err(malformed("archive ends after an extension header")) } else { Ok(None) };
            };
            let size = number(&header.as_old().size)?;
            let flag = header.as_old().linkflag[0];
            has_extension |= flag != b'g';

            match flag {
                b'L' => long_path = Some(self.long_name(size)?),
                b'K' => long_link = Some(self.long_name(size)?),
                b'x' => extended.read(&self.read_extension(size)?)?,
                b'g' => {
                    // Global headers legitimately carry only metadata such as a commit ID.
                    let mut global = PaxHeader::default();
                    global.read(&self.read_extension(size)?)?;
                    if global.path.is_some() || global.link.is_some() || global.size.is_some() {
                        return Err(malformed(
                            "global PAX header sets a path or size, which tar readers interpret differently",
                        ));
                    }
                }
                _entry => {
                    if long_path.is_some() && extended.path.is_some() || long_link.is_some() && extended.link.is_some()
                    {
                        return Err(malformed("entry has both a GNU long name and a PAX path"));
                    }
                    extended.path = long_path.or(extended.path);
                    extended.link = long_link.or(extended.link);
                    return self.entry(&header, flag, extended.size.unwrap_or(size), extended).map(Some);
                }
            }
        }
    }

    fn entry(&mut self, header: &Header, flag: u8, stored: u64, extended: PaxHeader) -> io::Result<Entry> {
        let old = header.as_old();
        let path = extended.path.unwrap_or_else(|| header.path_bytes().into_owned());
        let kind = match flag {
            // Pre-POSIX archives mark directories with a trailing slash.
            0 | b'0' if path.ends_with(b"/") => Kind::Directory,
            0 | b'0' | b'7' | b'S' => Kind::File,
            b'1' => Kind::HardLink,
            b'2' => Kind::Symlink,
            b'3' => Kind::CharDevice,
            b'4' => Kind::BlockDevice,
            b'5' => Kind::Directory,
            b'6' => Kind::Fifo,
            _other => {
                let flag = flag.escape_ascii();
                return Err(malformed(format!("{:?} has unknown entry type {flag}", String::from_utf8_lossy(&path))));
            }
        };

        let mut entry = Entry {
            path,
            link: extended.link.or_else(|| header.link_name_bytes().map(Cow::into_owned)).unwrap_or_default(),
            kind,
            mode: (number(&old.mode)? & 0o7777) as u32,
            uid: extended.uid.map_or_else(|| number(&old.uid), Ok)?,
            gid: extended.gid.map_or_else(|| number(&old.gid), Ok)?,
            modified: extended.modified.unwrap_or_else(|| {
                // Nothing depends on the mtime, so an unparsable one is ignored.
                let seconds = number(&old.mtime).ok().and_then(|seconds| i64::try_from(seconds).ok());
                Timespec { tv_sec: seconds.unwrap_or_default(), tv_nsec: 0 }
            }),
            device: device(header)?,
            size: stored,
            extents: None,
            xattrs: extended.xattrs,
        };

        if matches!(flag, 0 | b'0' | b'7' | b'S') {
            self.begin_content(stored);
        } else if stored > 0 && kind != Kind::HardLink {
            // Some readers skip that many bytes, while others parse them as further entries.
            return Err(malformed(format!("{:?} has a size and no content", String::from_utf8_lossy(&entry.path))));
        } else {
            entry.size = 0;
        }

        let extents = if let (b'S', Some(gnu)) = (flag, header.as_gnu()) {
            entry.size = number(&gnu.realsize)?;
            Some(sparse::from_header(gnu, &mut self.source)?)
        } else if extended.sparse_map_inside {
            Some(sparse::from_content(self)?)
        } else if extended.sparse_size.is_some() {
            Some(sparse::from_numbers(&extended.sparse_map)?)
        } else {
            None
        };

        if let Some(extents) = extents {
            entry.size = extended.sparse_size.unwrap_or(entry.size);
            entry.path = extended.sparse_path.unwrap_or(entry.path);
            sparse::check(&extents, entry.size, self.content)?;
            entry.extents = Some(extents);
        }

        Ok(entry)
    }

    /// Reads the next header. Returns `None` at a zero block or at EOF.
    fn header(&mut self) -> io::Result<Option<Header>> {
        let mut header = Header::new_old();
        let bytes = header.as_mut_bytes();
        let mut filled = 0;
        while filled < BLOCK {
            match self.source.read(&mut bytes[filled..]) {
                Ok(0) if filled == 0 => return Ok(None),
                Ok(0) => return Err(truncated()),
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }

        let field = 148..156;
        let checksum = |value: fn(u8) -> i64| -> i64 {
            bytes.iter().enumerate().map(|(at, byte)| value(if field.contains(&at) { b' ' } else { *byte })).sum()
        };
        let stored_checksum = number(&bytes[field.clone()]).ok();

        // Some old tar implementations sum signed bytes.
        let checksums = [checksum(i64::from), checksum(|byte| i64::from(byte.cast_signed()))];
        if !checksums.iter().any(|sum| u64::try_from(*sum).ok() == stored_checksum) {
            return Err(malformed("not a tar archive, or corrupt: wrong header checksum"));
        }
        Ok(Some(header))
    }

    fn long_name(&mut self, size: u64) -> io::Result<Vec<u8>> {
        let mut name = self.read_extension(size)?;
        name.truncate(name.iter().position(|byte| *byte == 0).unwrap_or(name.len()));
        Ok(name)
    }

    fn read_extension(&mut self, size: u64) -> io::Result<Vec<u8>> {
        if size > EXTENSION_BYTES_MAX {
            return Err(malformed(format!("extension header is larger than {EXTENSION_BYTES_MAX} bytes")));
        }
        self.begin_content(size);
        let mut text = Vec::new();
        self.read_to_end(&mut text)?;
        Ok(text)
    }

    fn begin_content(&mut self, content: u64) {
        self.content = content;
        self.padding = (BLOCK as u64 - content % BLOCK as u64) % BLOCK as u64;
    }

    fn skip_content(&mut self) -> io::Result<()> {
        let left = self.content.saturating_add(std::mem::take(&mut self.padding));
        self.content = 0;
        let skipped = io::copy(&mut self.source.by_ref().take(left), &mut io::sink())?;
        if skipped == left { Ok(()) } else { Err(truncated()) }
    }
}

impl<R: Read> Read for Entries<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.content).unwrap_or(usize::MAX).min(buffer.len());
        if length == 0 {
            return Ok(0);
        }
        match self.source.read(&mut buffer[..length])? {
            0 => Err(truncated()),
            count => {
                self.content -= count as u64;
                Ok(count)
            }
        }
    }
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "archive ends inside an entry")
}

fn device(header: &Header) -> io::Result<(u32, u32)> {
    let fields = match (header.as_ustar(), header.as_gnu()) {
        (Some(ustar), _) => [&ustar.dev_major, &ustar.dev_minor],
        (None, Some(gnu)) => [&gnu.dev_major, &gnu.dev_minor],
        (None, None) => return Ok((0, 0)),
    };
    let [major, minor] = fields.map(|field| number(field).ok().and_then(|number| u32::try_from(number).ok()));
    major.zip(minor).ok_or_else(|| malformed("invalid device number"))
}

/// Parses a numeric header field: octal digits, or base-256 if the high bit is set. An empty field is zero.
pub fn number(field: &[u8]) -> io::Result<u64> {
    let invalid_number = || malformed(format!("invalid number {:?} in tar header", field.escape_ascii().to_string()));
    if let [first, rest @ ..] = field
        && first & 0x80 != 0
    {
        // The second bit marks a negative number, which is never valid here.
        let head = if first & 0x40 == 0 { u64::from(first & 0x3f) } else { return Err(invalid_number()) };
        return rest.iter().try_fold(head, |number, byte| {
            number.checked_mul(256).map(|number| number | u64::from(*byte)).ok_or_else(invalid_number)
        });
    }

    let filler = |byte: &u8| matches!(byte, 0 | b' ');
    let Some(start) = field.iter().position(|byte| !filler(byte)) else { return Ok(0) };
    let digits = field[start..].split(filler).next().unwrap_or_default();
    let digits = std::str::from_utf8(digits).map_err(|_| invalid_number())?;
    u64::from_str_radix(digits, 8).map_err(|_| invalid_number())
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    fn all(archive: &[u8]) -> io::Result<Vec<(Entry, Vec<u8>)>> {
        let mut entries = Entries::new(archive);
        let mut read = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            let mut content = Vec::new();
            entries.read_to_end(&mut content)?;
            read.push((entry, content));
        }
        Ok(read)
    }

    /// Archives `dir` with GNU tar.
    fn archive(dir: &std::path::Path, options: &[&str]) -> Vec<u8> {
        let output = Command::new("tar").args(options).args(["-c", "-C"]).arg(dir).arg(".").output().expect("tar runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    #[test]
    fn reads_gnu_and_posix_formats() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let long = format!("{}/{}", "d".repeat(120), "f".repeat(200));
        fs::create_dir(dir.path().join("d".repeat(120))).expect("a directory");
        fs::write(dir.path().join(&long), "content").expect("write succeeds");
        std::os::unix::fs::symlink("t".repeat(150), dir.path().join("link")).expect("a link");

        for format in ["gnu", "posix"] {
            let read = all(&archive(dir.path(), &[&format!("--format={format}")])).expect(format);
            let find = |path: &str| read.iter().find(|(entry, _)| entry.path == path.as_bytes()).expect(format);
            let (file, content) = find(&format!("./{long}"));
            assert_eq!((file.kind, file.size, content.as_slice()), (Kind::File, 7, &b"content"[..]), "{format}");
            assert_eq!(find("./link").0.link, "t".repeat(150).as_bytes(), "{format}");
            assert_eq!(find("./").0.kind, Kind::Directory, "{format}");
        }
    }

    #[test]
    fn reads_all_sparse_formats() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = fs::File::create(dir.path().join("sparse")).expect("a file");
        for piece in 0..40 {
            std::os::unix::fs::FileExt::write_all_at(&file, &[b'x'; 4096], piece * (1 << 20)).expect("write succeeds");
        }

        file.set_len(100 << 20).expect("a size");
        for options in [
            &["--sparse", "--format=gnu"][..],
            &["--sparse", "--format=posix", "--sparse-version=0.0"],
            &["--sparse", "--format=posix", "--sparse-version=0.1"],
            &["--sparse", "--format=posix", "--sparse-version=1.0"],
        ] {
            let read = all(&archive(dir.path(), options)).expect("read succeeds");
            let (file, content) = read.iter().find(|(entry, _)| entry.path.ends_with(b"sparse")).expect("the file");
            assert_eq!((file.size, content.len()), (100 << 20, 40 * 4096), "{options:?}");
            let extents = file.extents.as_ref().expect("a map");
            assert!(extents.contains(&Extent { offset: 39 << 20, length: 4096 }), "{options:?}: {extents:?}");
        }
    }

    #[test]
    fn rejects_truncated_and_invalid_archives() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("f"), [7; 2000]).expect("write succeeds");
        let complete = archive(dir.path(), &["--format=gnu"]);
        assert!(all(&complete).is_ok());
        let file = all(&complete[..3 * BLOCK]).expect_err("cut off").to_string();
        assert!(file.contains("ends"), "{file}");
        assert!(all(&[b'x'; 2 * BLOCK]).expect_err("no archive").to_string().contains("not a tar archive"));
        let mut damaged = complete.clone();
        damaged[0] ^= 1;
        assert!(all(&damaged).is_err());
    }

    #[test]
    fn rejects_oversized_extension_header() {
        let mut header = Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(1 << 40);
        header.set_cksum();
        let error = all(header.as_bytes()).expect_err("must be rejected");
        assert!(error.to_string().contains("extension header is larger than"), "{error}");
    }

    #[test]
    fn parses_octal_base256_and_empty_numbers() {
        for (field, value) in [
            (&b"0000644\0"[..], Some(0o644)),
            (b"  644 \0 ", Some(0o644)),
            (b"\0\0\0\0", Some(0)),
            (b"\x80\0\0\0\0\0\x01\x02", Some(0x102)),
            (b"\xff\xff\xff\xff\xff\xff\xff\xff", None),
            (b"\x80\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff", None),
            (b"12x", None),
        ] {
            assert_eq!(number(field).ok(), value, "{}", field.escape_ascii());
        }
    }
}
