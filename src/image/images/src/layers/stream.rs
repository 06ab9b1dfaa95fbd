//! Streams a layer through digest verification, decompression and diff ID verification.
//!
//! ```text
//!   bytes ─► BlobReader (size, digest) ─► gzip, zstd or none ─► Stream (diff ID, limits) ─► entries
//! ```
//!
//! If verification fails, [`super::unpack`] discards what it has unpacked.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use oci::{Algorithm, Digest, Hasher};

use super::LayerError;
use crate::{files::LAYER_BYTES_MAX, tar_reader::malformed};

/// Decompression bomb limits: beyond this size, the compression ratio may not exceed [`RATIO_MAX`]. Binaries compress
/// about 5:1, and files of zeros about 1000:1.
const RATIO_CHECK_BYTES: u64 = 512 << 20;
const RATIO_MAX: u64 = 200;
const BUFFER_BYTES: usize = 128 << 10;

/// The digests and size that a layer must match.
#[derive(Debug, Clone)]
pub struct LayerDigests {
    /// The digest of the blob as transferred. `size` is its length.
    pub packed: Digest,
    pub size: u64,
    /// The diff ID: the digest of the uncompressed tar archive.
    pub diff: Digest,
}

/// A reader of a layer's uncompressed tar archive.
pub struct Stream<R: Read> {
    decoder: Decoder<Source<R>>,
    expected: LayerDigests,
    hash: Hasher,
    length: u64,
}

/// The blob, with the magic bytes that were already read put back in front.
type Source<R> = BufReader<Chain<Cursor<Vec<u8>>, BlobReader<R>>>;

enum Decoder<S: BufRead> {
    Plain(S),
    Gzip(Box<MultiGzDecoder<S>>),
    Zstd(Box<zstd::Decoder<'static, S>>),
}

impl<R: Read> Stream<R> {
    /// Opens a layer, detecting its compression from the magic bytes.
    pub fn open(source: R, expected: LayerDigests) -> io::Result<Self> {
        let mut packed = BlobReader { source, hash: Algorithm::Sha256.hasher(), length: 0, length_max: expected.size };
        let mut start = Vec::new();
        packed.by_ref().take(4).read_to_end(&mut start)?;

        let magic: [u8; 4] = start.as_slice().try_into().unwrap_or_default();
        let source = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(packed));
        let decoder = match magic {
            [0x1f, 0x8b, ..] => Decoder::Gzip(Box::new(MultiGzDecoder::new(source))),
            // The second pattern is a skippable frame, which some encoders write first.
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
                Decoder::Zstd(Box::new(zstd::Decoder::with_buffer(source)?))
            }
            _plain => Decoder::Plain(source),
        };
        Ok(Self { decoder, expected, hash: Algorithm::Sha256.hasher(), length: 0 })
    }

    /// Drains the layer and verifies its size, digest and diff ID.
    pub fn finish(&mut self) -> Result<(), LayerError> {
        io::copy(self, &mut io::sink())?;
        io::copy(self.packed(), &mut io::sink())?;

        let received = self.packed().length;
        let size = self.expected.size;
        if received != size {
            return Err(LayerError::Invalid(format!("ends after {received} of its {size} bytes")));
        }

        self.verify_blob()?;
        check_digest("the content of a layer", self.expected.diff, self.hash.finish())
    }

    /// Drains the blob without decompressing it, and verifies its digest.
    pub fn verify_blob(&mut self) -> Result<(), LayerError> {
        // A blob that is too long or unreadable fails the comparison.
        let _ = io::copy(self.packed(), &mut io::sink());
        check_digest("a layer", self.expected.packed, self.packed().hash.finish())
    }

    fn packed(&mut self) -> &mut BlobReader<R> {
        let source = match &mut self.decoder {
            Decoder::Plain(source) => source,
            Decoder::Gzip(decoder) => decoder.get_mut(),
            Decoder::Zstd(decoder) => decoder.get_mut(),
        };
        source.get_mut().get_mut().1
    }
}

fn check_digest(what: &'static str, expected: Digest, actual: Digest) -> Result<(), LayerError> {
    if actual == expected { Ok(()) } else { Err(LayerError::WrongDigest { what, expected, actual: actual.into() }) }
}

impl<R: Read> Read for Stream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = match &mut self.decoder {
            Decoder::Plain(source) => source.read(buffer),
            Decoder::Gzip(decoder) => decoder.read(buffer),
            Decoder::Zstd(decoder) => decoder.read(buffer),
        }?;
        self.hash.update(&buffer[..count]);
        self.length += count as u64;
        if self.length > LAYER_BYTES_MAX {
            return Err(malformed(format!("uncompressed size exceeds {LAYER_BYTES_MAX} bytes")));
        }

        if self.length > RATIO_CHECK_BYTES && self.length / RATIO_MAX > self.packed().length {
            let length = self.packed().length;
            return Err(malformed(format!("suspected decompression bomb: {} bytes from {length}", self.length)));
        }
        Ok(count)
    }
}

/// Counts and hashes the compressed blob.
struct BlobReader<R> {
    source: R,
    hash: Hasher,
    length: u64,
    length_max: u64,
}

impl<R: Read> Read for BlobReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.hash.update(&buffer[..count]);
        self.length += count as u64;
        if self.length > self.length_max {
            return Err(malformed(format!("blob is larger than its declared {} bytes", self.length_max)));
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn gzip(content: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content).expect("compression succeeds");
        encoder.finish().expect("compression succeeds")
    }

    fn zstd(content: &[u8]) -> Vec<u8> {
        zstd::encode_all(content, 1).expect("compression succeeds")
    }

    fn expected(packed: &[u8], content: &[u8]) -> LayerDigests {
        LayerDigests { packed: Digest::of(packed), size: packed.len() as u64, diff: Digest::of(content) }
    }

    fn read(packed: &[u8], expected: LayerDigests) -> Result<Vec<u8>, LayerError> {
        let mut stream = Stream::open(packed, expected)?;
        let mut content = vec![0; 3];
        let count = stream.read(&mut content)?;
        content.truncate(count);
        stream.by_ref().take(1 << 20).read_to_end(&mut content)?;
        stream.finish().map(|()| content)
    }

    #[test]
    fn reads_plain_gzip_and_zstd_layers() {
        let content = b"an archive, as far as this is concerned".repeat(1000);
        let halves = content.split_at(content.len() / 2);

        // eStargz uses many gzip members, and zstd:chunked uses skippable frames.
        let skipped = [&zstd(halves.0)[..], b"\x50\x2a\x4d\x18\x03\0\0\0toc", &zstd(halves.1)].concat();
        for packed in [
            content.clone(),
            gzip(&content),
            [gzip(halves.0), gzip(halves.1)].concat(),
            zstd(&content),
            [b"\x5f\x2a\x4d\x18\x01\0\0\0x".to_vec(), zstd(&content)].concat(),
            skipped,
        ] {
            assert!(read(&packed, expected(&packed, &content)).expect("read succeeds") == content);
        }
    }

    #[test]
    fn rejects_wrong_size_digest_or_diff_id() {
        let content = b"an archive".repeat(1000);
        let packed = gzip(&content);
        let right = expected(&packed, &content);
        let error = |packed: &[u8], expected| read(packed, expected).expect_err("must be rejected").to_string();
        let other = Digest::of(b"other");
        assert!(error(&packed, LayerDigests { packed: other, ..right.clone() }).contains(&other.to_string()));
        assert!(error(&packed, LayerDigests { diff: other, ..right.clone() }).contains("content of a layer"));
        assert!(error(&packed, LayerDigests { size: right.size + 1, ..right.clone() }).contains("ends after"));
        assert!(error(&packed, LayerDigests { size: right.size - 1, ..right.clone() }).contains("larger than"));
        assert!(!error(&packed[..packed.len() / 2], right.clone()).is_empty());
        assert!(!error(&[&packed[..], b"more"].concat(), right).is_empty());
    }

    #[test]
    fn aborts_decompression_bomb_early() {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).expect("an encoder");
        io::copy(&mut io::repeat(0).take(2 * RATIO_CHECK_BYTES), &mut encoder).expect("compression succeeds");
        let packed = encoder.finish().expect("compression succeeds");
        let mut stream = Stream::open(packed.as_slice(), expected(&packed, b"")).expect("open succeeds");
        let error = io::copy(&mut stream, &mut io::sink()).expect_err("must be rejected");
        assert!(error.to_string().contains("bomb") && stream.length < RATIO_CHECK_BYTES + (1 << 20), "{error}");
    }
}
