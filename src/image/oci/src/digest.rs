//! Content digests, with the two algorithms that the OCI image specification registers.

use std::{
    fmt,
    fs::File,
    io::{self, BufReader},
    path::Path,
};

use ring::digest::{Context, SHA256, SHA512};
use serde::{Deserialize, Serialize};

const BUFFER_BYTES: usize = 128 << 10;

/// A hash function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// The default.
    Sha256,
    /// Registries store such content, but nodes do not run it.
    Sha512,
}

/// A digest, written as `ALGORITHM:HEX`. That form is safe in paths and URLs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[expect(missing_docs, reason = "the variants are those of `Algorithm`")]
pub enum Digest {
    Sha256([u8; 32]),
    Sha512([u8; 64]),
}

/// A string that is not a [`Digest`].
#[derive(Debug, thiserror::Error)]
#[error("invalid digest: expected sha256: followed by 64 lowercase hex digits, or sha512: followed by 128")]
pub struct InvalidDigest;

/// Computes a [`Digest`] incrementally. It uses ring, which is twice as fast as `sha2` on a CPU without SHA instructions.
#[derive(Clone)]
pub struct Hasher(Context);

impl Algorithm {
    /// All supported algorithms.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns the part of a digest before the colon.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Sha512 => "sha512",
        }
    }

    /// Starts an incremental hash.
    pub fn hasher(self) -> Hasher {
        Hasher(Context::new(match self {
            Self::Sha256 => &SHA256,
            Self::Sha512 => &SHA512,
        }))
    }

    /// Hashes content in memory.
    pub fn digest(self, content: &[u8]) -> Digest {
        let mut hasher = self.hasher();
        hasher.update(content);
        hasher.finish()
    }

    /// Hashes a file, without holding it in memory.
    pub fn digest_file(self, path: &Path) -> io::Result<Digest> {
        let mut hasher = self.hasher();
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, File::open(path)?), &mut hasher)?;
        Ok(hasher.finish())
    }

    /// Parses the lowercase hex digits of a digest.
    pub fn parse_hex(self, digits: &str) -> Result<Digest, InvalidDigest> {
        Digest::parse(&format!("{}:{digits}", self.name()))
    }
}

impl Digest {
    /// Returns the SHA-256 digest of `content`.
    pub fn of(content: &[u8]) -> Self {
        Algorithm::Sha256.digest(content)
    }

    /// Parses `ALGORITHM:HEX`.
    pub fn parse(text: &str) -> Result<Self, InvalidDigest> {
        use hex::FromHex;
        use oci_spec::image::{Digest, DigestAlgorithm};

        let parsed = Digest::try_from(text).map_err(|_| InvalidDigest)?;
        let digest = match parsed.algorithm() {
            DigestAlgorithm::Sha256 => FromHex::from_hex(parsed.digest()).map(Self::Sha256),
            DigestAlgorithm::Sha512 => FromHex::from_hex(parsed.digest()).map(Self::Sha512),
            _ => return Err(InvalidDigest),
        };
        digest.map_err(|_| InvalidDigest)
    }

    /// Iterates over the digests that occur anywhere in `text`.
    pub fn find_all(text: &str) -> impl Iterator<Item = Self> {
        Algorithm::ALL.into_iter().flat_map(move |algorithm| {
            let digits = 2 * algorithm.hasher().0.algorithm().output_len();
            let candidates = text.split(algorithm.name()).skip(1);
            candidates.filter_map(move |rest| algorithm.parse_hex(rest.strip_prefix(':')?.get(..digits)?).ok())
        })
    }

    /// Returns the hash function with which to verify content against this digest.
    pub fn algorithm(&self) -> Algorithm {
        match self {
            Self::Sha256(_) => Algorithm::Sha256,
            Self::Sha512(_) => Algorithm::Sha512,
        }
    }

    /// Returns the hash.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Sha256(bytes) => bytes,
            Self::Sha512(bytes) => bytes,
        }
    }

    /// Returns the part after the colon.
    pub fn hex(&self) -> String {
        hex::encode(self.as_bytes())
    }

    /// Returns the tag of the index that lists this manifest's referrers in a registry without the referrers API.
    pub fn referrers_tag(&self) -> String {
        format!("{}-{:.64}", self.algorithm().name(), self.hex())
    }

    /// Returns the tag under which cosign stores this manifest's simple-signing signatures.
    pub fn signature_tag(&self) -> String {
        format!("{}.sig", self.referrers_tag())
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.algorithm().name(), self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl TryFrom<String> for Digest {
    type Error = InvalidDigest;

    fn try_from(text: String) -> Result<Self, InvalidDigest> {
        Self::parse(&text)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

impl Hasher {
    /// Appends to the content.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest of the content so far.
    pub fn finish(&self) -> Digest {
        let hash = self.0.clone().finish();
        let hash = hash.as_ref();
        let digest = hash.try_into().map(Digest::Sha256).or_else(|_| hash.try_into().map(Digest::Sha512));
        digest.expect("the hash has the length of one of the algorithms")
    }
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_of_both_algorithms_are_parsed_and_found_in_text() {
        let digests = Algorithm::ALL.map(|algorithm| algorithm.digest(b"abc"));
        let [sha256, sha512] = digests.map(String::from);
        assert!(sha256.starts_with("sha256:ba7816bf") && sha512.starts_with("sha512:ddaf35a1"));

        assert_eq!([&sha256, &sha512].map(|text| Digest::parse(text).unwrap()), digests);
        assert_eq!(Vec::from_iter(Digest::find_all(&format!("\"a@{sha256}\", sha256:0, b@{sha512}"))), digests);
    }

    #[test]
    fn malformed_digests_are_rejected() {
        let upper_case = format!("sha256:{}", "A".repeat(64));
        let sha384 = format!("sha384:{}", "a".repeat(96));
        for digest in ["", "sha256:", "sha256:../../etc/passwd", "sha512:00", &upper_case, &sha384] {
            assert!(Digest::parse(digest).is_err(), "{digest}");
        }
    }
}
