//! Decoding of text files that people edit: configuration, tokens, manifests and PEM bundles.
//!
//! Editors on Windows add a byte order mark (BOM) and CRLF line endings, and PowerShell's `>` writes UTF-16. Every such
//! file is read through this module, so parsers only see UTF-8 with `\n`.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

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

/// Decodes UTF-8 or UTF-16, converts line endings to `\n`, and removes BOMs from the start of every line, since
/// concatenated files have more than one.
///
/// As in YAML, UTF-16 is recognized by its BOM or by an ASCII first character.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] and the line number if the bytes are in another encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(invalid_encoding("", "UTF-8 or UTF-16")),
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => match bytes.utf8_chunks().next() {
            Some(chunk) if chunk.invalid().is_empty() => Ok(normalize(chunk.valid())),
            Some(chunk) => Err(invalid_encoding(chunk.valid(), "UTF-8")),
            None => Ok(String::new()),
        },
    }
}

/// Whether a stream that starts with `prefix` has a UTF-16 BOM or half of an ASCII character. One byte is enough.
pub fn may_be_utf16(prefix: &[u8]) -> bool {
    prefix.iter().take(2).any(|byte| matches!(byte, 0 | 0xfe | 0xff))
}

fn decode_utf16(bytes: &[u8], code_unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let pairs = bytes.chunks_exact(2);
    let truncated = !pairs.remainder().is_empty();

    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.map(|pair| code_unit([pair[0], pair[1]]))) {
        text.push(character.map_err(|_unpaired| invalid_encoding(&text, "UTF-16"))?);
    }

    if truncated { Err(invalid_encoding(&text, "UTF-16")) } else { Ok(normalize(&text)) }
}

fn normalize(text: &str) -> String {
    // CR CR LF results from converting a file to CRLF twice.
    let text = text.replace("\r\r\n", "\n").replace("\r\n", "\n").replace('\r', "\n");
    text.split_inclusive('\n').map(|line| line.trim_start_matches(BOM)).collect()
}

/// `valid_prefix` is the text before the first invalid byte.
fn invalid_encoding(valid_prefix: &str, encoding: &str) -> io::Error {
    let line = normalize(valid_prefix).matches('\n').count() + 1;
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is not valid {encoding}; save the file as UTF-8"))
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
        for bom in ["", "\u{feff}", "\u{feff}\u{feff}"] {
            for line_ending in ["\n", "\r\n", "\r", "\r\r\n"] {
                for bytes in encodings(&format!("{bom}{}", TEXT.replace('\n', line_ending))) {
                    assert_eq!(decode(&bytes).unwrap(), TEXT, "{bytes:?}");
                }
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
    fn boms_of_concatenated_files_are_removed() {
        let text = decode("\u{feff}a: 1\r\n\u{feff}---\nb: \"\u{feff}\"".as_bytes()).unwrap();
        assert_eq!(text, "a: 1\n---\nb: \"\u{feff}\"");
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line_number() {
        let cases: [(&[u8], &str); 4] = [
            (b"a: 1\r\nb: caf\xe9\r\n", "line 2 is not valid UTF-8;"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16;"),
            (b"\xff\xfe\x00\xd8a\0", "line 1 is not valid UTF-16;"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 is not valid UTF-8 or UTF-16;"),
        ];
        for (bytes, message) in cases {
            let error = decode(bytes).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(error.to_string().starts_with(message), "{error}");
        }
    }
}
