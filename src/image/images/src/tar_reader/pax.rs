//! PAX extended headers: a sequence of `LENGTH KEY=VALUE\n` records.
//!
//! Records are delimited by their length, because a value may contain any byte. File capabilities contain newlines.

use std::{io, str::FromStr};

use rustix::event::Timespec;

use super::malformed;

const XATTR: &[u8] = b"SCHILY.xattr.";

/// The PAX overrides for the next entry.
#[derive(Debug, Default)]
pub struct PaxHeader {
    pub path: Option<Vec<u8>>,
    pub link: Option<Vec<u8>>,
    pub size: Option<u64>,
    pub uid: Option<u64>,
    pub gid: Option<u64>,
    pub modified: Option<Timespec>,
    /// Extended attributes, by name.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The real name of a sparse file. The next fields are its real size, whether its map precedes the content, and
    /// otherwise the map.
    pub sparse_path: Option<Vec<u8>>,
    pub sparse_size: Option<u64>,
    pub sparse_map_inside: bool,
    pub sparse_map: Vec<u64>,
}

impl PaxHeader {
    /// Applies the records of one PAX header.
    ///
    /// # Errors
    /// Fails if the header is malformed.
    pub fn read(&mut self, header: &[u8]) -> io::Result<()> {
        let mut rest = header;
        while !rest.is_empty() {
            let (key, value, after) = record(rest).ok_or_else(|| malformed("malformed PAX header"))?;
            self.apply_record(key, value)?;
            rest = after;
        }
        Ok(())
    }

    fn apply_record(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if let Some(name) = key.strip_prefix(XATTR) {
            self.xattrs.push((name.to_owned(), value.to_owned()));
            return Ok(());
        }

        // An empty value cancels an earlier record.
        let text = || (!value.is_empty()).then(|| value.to_owned());
        match key {
            b"path" => self.path = text(),
            b"linkpath" => self.link = text(),
            b"size" => self.size = Some(parse(value)?),
            b"uid" => self.uid = Some(parse(value)?),
            b"gid" => self.gid = Some(parse(value)?),
            b"mtime" => self.modified = Some(time(value)?),
            b"GNU.sparse.major" => self.sparse_map_inside = parse::<u64>(value)? == 1,
            b"GNU.sparse.name" => self.sparse_path = text(),
            b"GNU.sparse.size" | b"GNU.sparse.realsize" => self.sparse_size = Some(parse(value)?),
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" => self.sparse_map.push(parse(value)?),
            b"GNU.sparse.map" => {
                let numbers = value.split(|byte| *byte == b',').map(parse);
                self.sparse_map = numbers.collect::<io::Result<_>>()?;
            }
            _other => {}
        }

        Ok(())
    }
}

/// Splits off the first record and returns its key, its value and the remaining bytes.
fn record(text: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = text.iter().position(|byte| *byte == b' ')?;
    let length: usize = std::str::from_utf8(&text[..space]).ok()?.parse().ok()?;
    let content = text.get(space + 1..length)?.strip_suffix(b"\n")?;
    let equals = content.iter().position(|byte| *byte == b'=')?;
    Some((&content[..equals], &content[equals + 1..], &text[length..]))
}

fn parse<T: FromStr>(value: &[u8]) -> io::Result<T> {
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| malformed(format!("invalid number {:?}", String::from_utf8_lossy(value))))
}

/// Parses `SECONDS[.FRACTION]`. Times before 1970 are clamped to the epoch.
fn time(value: &[u8]) -> io::Result<Timespec> {
    if value.starts_with(b"-") {
        return Ok(Timespec::default());
    }
    let dot = value.iter().position(|byte| *byte == b'.').unwrap_or(value.len());
    let digits = value.get(dot + 1..).unwrap_or_default().iter().copied().chain(std::iter::repeat(b'0'));
    let fraction: Vec<u8> = digits.take(9).collect();
    Ok(Timespec { tv_sec: parse(&value[..dot])?, tv_nsec: parse(&fraction)? })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(records: &[(&[u8], &[u8])]) -> Vec<u8> {
        let mut text = Vec::new();
        for (key, value) in records {
            let rest = 3 + key.len() + value.len();
            let length = (1..).map(|digits| rest + digits).find(|length| length.to_string().len() + rest == *length);
            text.extend(format!("{} ", length.expect("there is one")).as_bytes());
            text.extend([*key, b"=", value, b"\n"].concat());
        }
        text
    }

    fn read(text: &[u8]) -> io::Result<PaxHeader> {
        let mut extended = PaxHeader::default();
        extended.read(text).map(|()| extended)
    }

    #[test]
    fn parses_path_size_mtime_and_xattrs() {
        let text = encode(&[
            (b"path", b"a/b\nc=d"),
            (b"size", b"12"),
            (b"mtime", b"1700000000.25"),
            (b"SCHILY.xattr.security.capability", b"\x01\0\0\x02\n=\n\0"),
            (b"comment", b"ignored"),
        ]);
        let read = read(&text).expect("read succeeds");
        assert_eq!((read.path.as_deref(), read.size), (Some(&b"a/b\nc=d"[..]), Some(12)));
        assert_eq!(read.modified, Some(Timespec { tv_sec: 1_700_000_000, tv_nsec: 250_000_000 }));
        assert_eq!(read.xattrs, [(b"security.capability".to_vec(), b"\x01\0\0\x02\n=\n\0".to_vec())]);
    }

    #[test]
    fn times_have_nanosecond_precision_and_clamp_to_epoch() {
        for (text, seconds, nanoseconds) in
            [("1", 1, 0), ("1.", 1, 0), ("2.5", 2, 500_000_000), ("3.1234567891", 3, 123_456_789), ("-7.5", 0, 0)]
        {
            let expected = Timespec { tv_sec: seconds, tv_nsec: nanoseconds };
            assert_eq!(time(text.as_bytes()).expect(text), expected, "{text}");
        }
        assert!(time(b"yesterday").is_err());
    }

    proptest! {
        #[test]
        fn values_round_trip_and_garbage_does_not_panic(
            name in "[a-z.]{1,20}",
            value in prop::collection::vec(any::<u8>(), 0..200),
            cut in any::<prop::sample::Index>(),
        ) {
            let key = [XATTR, name.as_bytes()].concat();
            let text = encode(&[(&key, &value), (b"uid", b"7")]);
            let parsed = read(&text).expect("read succeeds");
            prop_assert_eq!((parsed.uid, &parsed.xattrs[0].1), (Some(7), &value));
            let _ = read(&text[..cut.index(text.len())]);
            let _ = read(&value);
        }
    }
}
