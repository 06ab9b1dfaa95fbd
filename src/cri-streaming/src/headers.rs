//! SPDY header blocks: name/value lists, compressed in one zlib stream per connection and direction.

use std::sync::LazyLock;

use bytes::{Buf, BufMut, BytesMut};
use flate2::{Decompress, FlushDecompress, Status};

/// Maximum decompressed block size, well above anything that Kubernetes sends.
const BLOCK_BYTES_MAX: usize = 16 * 1024;

/// The SPDY/3 zlib dictionary consists of these words, each prefixed with its length, followed by `TAIL`.
const WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language accept-ranges \
    age allow authorization cache-control connection content-base content-encoding content-language content-length \
    content-location content-md5 content-range content-type date etag expect expires from host if-match if-modified-since \
    if-none-match if-range if-unmodified-since last-modified location max-forwards pragma proxy-authenticate \
    proxy-authorization range referer retry-after server te trailer transfer-encoding upgrade user-agent vary via warning \
    www-authenticate method get status 200_OK version HTTP/1.1 url public set-cookie keep-alive origin";
const TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 \
    Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden404 Not \
    Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov \
    Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,\
    application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,\
    utf-,*,enq=0.";

static DICTIONARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut dictionary = Vec::new();
    for word in WORDS.split(' ').map(|word| word.replace('_', " ")) {
        dictionary.put_u32(length(word.len()));
        dictionary.extend_from_slice(word.as_bytes());
    }
    dictionary.extend_from_slice(TAIL.as_bytes());
    dictionary
});

/// The headers of a stream. Names are lower case and unique.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Headers(pub Vec<(String, String)>);

impl Headers {
    /// Returns the value of `name`, or an empty string if it is absent.
    pub fn get(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }
}

/// A header block could not be decoded. This is fatal for the connection, because later blocks share the zlib state.
#[derive(Debug, thiserror::Error)]
#[error("failed to decode SPDY headers: {0}")]
pub struct HeaderError(&'static str);

/// Decodes the header blocks of one direction of a connection. Blocks must be read in order.
#[derive(Debug)]
pub struct Reader {
    inflate: Decompress,
    started: bool,
}

impl Default for Reader {
    fn default() -> Self {
        Self { inflate: Decompress::new(false), started: false }
    }
}

impl Reader {
    /// Decodes the next block.
    ///
    /// # Errors
    /// Fails if the block is corrupt or too large.
    pub fn read(&mut self, mut block: &[u8]) -> Result<Headers, HeaderError> {
        if !self.started {
            block = self.read_zlib_header(block)?;
        }
        let mut text = Vec::with_capacity(1024);
        self.inflate(block, &mut text, BLOCK_BYTES_MAX)?;
        parse(&text).ok_or(HeaderError("block is truncated"))
    }

    /// Consumes the start of the first block: the two-byte zlib header and, if present, the four-byte dictionary ID.
    fn read_zlib_header<'b>(&mut self, block: &'b [u8]) -> Result<&'b [u8], HeaderError> {
        let [method, flags, rest @ ..] = block else { return Err(HeaderError("block is empty")) };
        if method & 0x0f != 8 || (u16::from(*method) << 8 | u16::from(*flags)) % 31 != 0 {
            return Err(HeaderError("block is not compressed with zlib"));
        }

        self.started = true;
        if flags & 0x20 == 0 {
            return Ok(rest);
        }

        // Preload the dictionary by inflating it as a stored block.
        let mut dictionary = stored_blocks(&DICTIONARY);
        dictionary.truncate(dictionary.len() - SYNC_FLUSH.len());
        self.inflate(&dictionary, &mut Vec::with_capacity(DICTIONARY.len() + 1), DICTIONARY.len() + 1)?;
        rest.get(4..).ok_or(HeaderError("block is truncated"))
    }

    fn inflate(&mut self, mut block: &[u8], text: &mut Vec<u8>, limit: usize) -> Result<(), HeaderError> {
        loop {
            let (read, written) = (self.inflate.total_in(), text.len());
            let status = self.inflate.decompress_vec(block, text, FlushDecompress::Sync);
            let status = status.map_err(|_| HeaderError("block is corrupt"))?;

            // At most `block.len()` bytes are consumed.
            let read = usize::try_from(self.inflate.total_in() - read).unwrap_or(block.len());
            block = &block[read..];
            if text.len() > limit {
                return Err(HeaderError("block is too long"));
            }

            let stuck = read == 0 && text.len() == written;
            if status == Status::StreamEnd || (block.is_empty() && text.len() < text.capacity()) {
                return Ok(());
            }

            if text.len() == text.capacity() {
                text.reserve(1024);
            } else if stuck {
                return Err(HeaderError("block is corrupt"));
            }
        }
    }
}

fn parse(mut text: &[u8]) -> Option<Headers> {
    fn word(text: &mut &[u8]) -> Option<String> {
        let length = usize::try_from(text.try_get_u32().ok()?).ok()?;
        let (word, rest) = text.split_at_checked(length)?;
        *text = rest;
        Some(String::from_utf8_lossy(word).into_owned())
    }

    let count = text.try_get_u32().ok()?;
    let mut headers = Vec::new();
    for _ in 0..count {
        headers.push((word(&mut text)?.to_ascii_lowercase(), word(&mut text)?));
    }
    Some(Headers(headers))
}

/// Encodes the header blocks of one direction of a connection. Headers are short, so they are written as stored
/// (uncompressed) deflate blocks, which every zlib decoder accepts.
#[derive(Debug, Default)]
pub struct Writer {
    started: bool,
}

impl Writer {
    /// Appends the next block to `out`.
    pub fn write(&mut self, headers: &Headers, out: &mut BytesMut) {
        if !std::mem::replace(&mut self.started, true) {
            out.put_slice(&[0x78, 0x01]);
        }
        let mut text = Vec::new();
        text.put_u32(length(headers.0.len()));
        for word in headers.0.iter().flat_map(|(name, value)| [name, value]) {
            text.put_u32(length(word.len()));
            text.extend_from_slice(word.as_bytes());
        }
        out.put_slice(&stored_blocks(&text));
    }
}

/// The empty stored block that ends a zlib sync flush.
const SYNC_FLUSH: [u8; 5] = [0, 0, 0, 0xff, 0xff];

/// Wraps `text` in stored deflate blocks, followed by a sync flush.
fn stored_blocks(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 2 * SYNC_FLUSH.len());
    for part in text.chunks(usize::from(u16::MAX)) {
        let length = u16::try_from(part.len()).expect("chunk length fits in u16");
        out.put_u8(0);
        out.put_u16_le(length);
        out.put_u16_le(!length);
        out.extend_from_slice(part);
    }
    out.extend_from_slice(&SYNC_FLUSH);
    out
}

fn length(length: usize) -> u32 {
    u32::try_from(length).expect("our own headers are short")
}

#[cfg(test)]
mod tests {
    use flate2::{Compress, Compression, FlushCompress};
    use proptest::prelude::*;

    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> Headers {
        Headers(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn dictionary_matches_spdy_spec() {
        // Peers send this Adler-32 checksum as the dictionary ID.
        let (low, high) = DICTIONARY.iter().fold((1_u32, 0_u32), |(low, high), byte| {
            let low = (low + u32::from(*byte)) % 65521;
            (low, (high + low) % 65521)
        });
        assert_eq!((DICTIONARY.len(), high << 16 | low), (1423, 0xe3c6_a7c2));
    }

    /// Two blocks compressed by zlib. The second refers back to the first, and both use the dictionary.
    const ZLIB_BLOCKS: [&str; 2] = [
        "78f9e3c6a7c202253a703a2b294a4dcc851625aca9a0808614cb45a024cc64610024398b209198094adc8c0600000000ffff",
        "c2aa15540a2512d209000000ffff",
    ];

    #[test]
    fn compressed_blocks_are_read() {
        let mut reader = Reader::default();
        for (block, kind) in ZLIB_BLOCKS.iter().zip(["error", "data"]) {
            let read = reader.read(&unhex(block)).expect("headers");
            assert_eq!((read.get("streamtype"), read.get("port"), read.get("requestid")), (kind, "80", "0"));
        }
    }

    fn unhex(text: &str) -> Vec<u8> {
        let digits = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("digits");
        (0..text.len()).step_by(2).map(digits).collect()
    }

    #[test]
    fn corrupt_or_oversized_blocks_are_rejected() {
        let error = |block: &[u8]| Reader::default().read(block).expect_err("invalid block").to_string();
        assert!(error(&[]).contains("empty"));
        assert!(error(b"GET / HTTP/1.1").contains("not compressed"));
        assert!(error(&[0x78, 0xbb, 1]).contains("truncated"));
        assert!(error(&[0x78, 0x01, 0xff, 0xff]).contains("corrupt"));

        // A decompression bomb, with a ratio of about 1000:1.
        let mut bomb = vec![0x78, 0x01];
        let mut deflate = Compress::new(Compression::best(), false);
        let mut packed = Vec::with_capacity(64 * 1024);
        deflate.compress_vec(&vec![0; 8 << 20], &mut packed, FlushCompress::Sync).expect("compression succeeds");
        bomb.extend(packed);
        assert!(error(&bomb).contains("too long"));

        let mut long = BytesMut::new();
        Writer::default().write(&headers(&[("a", &"x".repeat(BLOCK_BYTES_MAX))]), &mut long);
        assert!(error(&long).contains("too long"));
    }

    proptest! {
        #[test]
        fn headers_round_trip(blocks in proptest::collection::vec(
            proptest::collection::vec(("[a-z-]{1,20}", "[ -~äß]{0,300}"), 0..6), 1..6,
        )) {
            let (mut writer, mut reader) = (Writer::default(), Reader::default());
            for pairs in blocks {
                let headers = Headers(pairs);
                let mut block = BytesMut::new();
                writer.write(&headers, &mut block);
                prop_assert_eq!(reader.read(&block).expect("headers"), headers);
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let block = [&[0x78, 0xbb, 0, 0, 0, 0], bytes.as_slice()].concat();
            let _ = Reader::default().read(&block);
        }
    }
}
