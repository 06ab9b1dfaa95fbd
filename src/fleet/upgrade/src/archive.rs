//! Extracts the binary from a release tarball.

use std::{
    io::{self, Read, Write},
    path::Path,
};

use flate2::read::GzDecoder;

/// The limit on the uncompressed archive, up to the end of the binary.
const ARCHIVE_BYTES_MAX: u64 = 2 << 30;
/// Below the archive's top directory.
const BINARY: &str = "bin/coracle";

pub(crate) fn extract_binary(tarball: impl Read, output: &mut impl Write) -> io::Result<()> {
    let mut archive = tar::Archive::new(GzDecoder::new(tarball).take(ARCHIVE_BYTES_MAX));
    // Raw entries, because the others buffer extension headers of any size. The binary's path needs none.
    for entry in archive.entries()?.raw(true) {
        let mut entry = entry?;
        let is_binary = entry.path()?.components().skip(1).eq(Path::new(BINARY).components());
        if is_binary && entry.header().entry_type().is_file() {
            let is_whole = io::copy(&mut entry, output)? == entry.size();
            return if is_whole { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("the archive has no file {BINARY}")))
}

#[cfg(test)]
pub(crate) mod tests {
    use flate2::{Compression, write::GzEncoder};

    use super::*;

    pub(crate) fn tarball(path: &str, content: &[u8]) -> Vec<u8> {
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::none()));
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, path, content).expect("append file");
        builder.into_inner().and_then(GzEncoder::finish).expect("finish archive")
    }

    fn extract(tarball: &[u8]) -> Option<Vec<u8>> {
        let mut binary = Vec::new();
        extract_binary(tarball, &mut binary).ok().map(|()| binary)
    }

    #[test]
    fn only_a_whole_binary_in_its_place_is_extracted() {
        let valid = tarball("coracle-1.0.0-linux-arm64/bin/coracle", &[7; 5000]);
        assert_eq!(extract(&valid), Some(vec![7; 5000]));

        assert_eq!(extract(&valid[..3000]), None);
        assert_eq!(extract(&tarball("coracle/share/bin/coracle", b"x")), None);
        assert_eq!(extract(b"not gzip"), None);
    }
}
