//! Decoding of text files that people edit: configuration, tokens, manifests and PEM bundles.
//!
//! Editors on Windows add a byte order mark (BOM) and CRLF line endings, and PowerShell's `>` writes UTF-16. Every such
//! file is read through this module, so parsers only see UTF-8 with `\n`.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    iter,
    path::Path,
};

use encoding_rs_io::DecodeReaderBytesBuilder;

const BOM: char = '\u{feff}';
/// Stops a mistaken path, such as a disk image or `/dev/zero`, from exhausting memory.
const BYTES_MAX: u64 = 64 << 20;

/// Reads the file at `path` and [`decode`]s it.
///
/// # Errors
/// Fails if the file cannot be read or decoded, or exceeds 64 MiB. The error does not contain the path.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("the file exceeds {} MiB", BYTES_MAX >> 20)));
    }
    decode(&bytes)
}

/// Decodes `bytes` as [`lines`] does, and converts line endings to `\n`.
///
/// # Errors
/// Also fails if a later line starts with a BOM, as in concatenated files. Parsers would silently skip a certificate or a rule there.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let text = with_line_feeds(&lines(bytes).collect::<io::Result<String>>()?);
    match (1..).zip(text.lines()).find(|(_, line)| line.starts_with(BOM)) {
        Some((number, _)) => Err(invalid_line(number, "starts with a stray byte order mark; delete it")),
        None => Ok(text),
    }
}

/// Returns the lines of a stream, each with its line ending. A BOM selects the encoding, and the default is UTF-8.
///
/// UTF-8 is unchanged, because a carriage return can be data. In UTF-16, as PowerShell writes it, line endings become `\n`.
///
/// # Errors
/// A line in another encoding is an [`io::ErrorKind::InvalidData`] with its number.
pub fn lines(mut input: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    // The decoder replaces malformed UTF-16 with U+FFFD, which is an ordinary character in UTF-8.
    let is_transcoded = matches!(input.fill_buf(), Ok([0xfe | 0xff, ..]));
    let mut decoded = BufReader::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input));

    let lines = iter::from_fn(move || {
        let mut line = Vec::new();
        decoded.read_until(b'\n', &mut line).map(|length| (length > 0).then_some(line)).transpose()
    });
    let lines = (1..).zip(lines).map(move |(number, line)| match String::from_utf8(line?) {
        Err(_) => Err(invalid_line(number, "is not valid UTF-8; save the file as UTF-8")),
        Ok(line) if is_transcoded && line.contains(char::REPLACEMENT_CHARACTER) => {
            Err(invalid_line(number, "is not valid UTF-16; save the file as UTF-8"))
        }
        // UTF-32, and UTF-16 without a BOM, can be valid in the selected encoding.
        Ok(line) if line.contains('\0') => {
            Err(invalid_line(number, "contains a NUL character; save the file as UTF-8"))
        }
        Ok(line) => Ok(line),
    });

    lines.flat_map(move |line| match line {
        Ok(line) if is_transcoded => {
            with_line_feeds(&line).split_inclusive('\n').map(|line| Ok(line.to_owned())).collect()
        }
        line => vec![line],
    })
}

fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn invalid_line(number: u64, problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {number} {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: caf\u{e9} \u{1f6a3}\n\nscript: |\n  echo\n";

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect();
        [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    #[test]
    fn every_encoding_and_line_ending_decodes_to_the_same_text() {
        for line_ending in ["\n", "\r\n", "\r"] {
            let text = TEXT.replace('\n', line_ending);
            for bytes in encodings(&format!("{BOM}{text}")).into_iter().chain([text.into_bytes()]) {
                assert_eq!(decode(&bytes).unwrap(), TEXT, "{bytes:?}");
            }
        }
    }

    #[test]
    fn endless_file_is_rejected() {
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().to_string(), "the file exceeds 64 MiB");
    }

    #[test]
    fn empty_files_decode_to_an_empty_string() {
        for bytes in encodings("").into_iter().chain(encodings("\u{feff}")) {
            assert_eq!(decode(&bytes).unwrap(), "");
        }
    }

    #[test]
    fn lines_of_utf8_are_unchanged() {
        let expected = ["a\r\n", "\u{feff}\u{fffd}\r\u{e9}\n", "b"];
        let lines: io::Result<Vec<_>> = lines(expected.concat().as_bytes()).collect();
        assert_eq!(lines.unwrap(), expected);
    }

    #[test]
    fn lines_of_utf16_end_in_line_feeds() {
        for bytes in &encodings("\u{feff}a\r\nb\rc")[1..] {
            assert_eq!(lines(bytes.as_slice()).collect::<io::Result<Vec<_>>>().unwrap(), ["a\n", "b\n", "c"]);
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line_number() {
        let cases: [(&[u8], &str); 8] = [
            (b"a: 1\r\nb: caf\xe9\r\n", "line 2 is not valid UTF-8;"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16;"),
            (b"\xff\xfe\x00\xd8a\0", "line 1 is not valid UTF-16;"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 contains a NUL character;"),
            (b"\xef\xbb\xbfcaf\xe9", "line 1 is not valid UTF-8;"),
            (b"a\0\n\0", "line 1 contains a NUL character;"),
            (b"a\nb\0\r\0\n\0", "line 2 contains a NUL character;"),
            (b"\xef\xbb\xbfa\n\xef\xbb\xbfb\n", "line 2 starts with a stray byte order mark;"),
        ];
        for (bytes, message) in cases {
            let error = decode(bytes).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(error.to_string().starts_with(message), "{error}");
        }
    }
}
