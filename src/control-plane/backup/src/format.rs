//! The snapshot file.
//!
//! ```text
//! "coracle-snapshot VERSION\n"   Header as JSON, "\n"
//! chunks: length, encrypted value (see the `encryption` crate)
//! SHA-256 of everything before
//! ```
//!
//! The checksum detects damage without the key. Each chunk is authenticated together with the first two lines and its
//! own index, so neither can be changed. The decrypted chunks form one gzip stream, whose trailer marks the end:
//!
//! ```text
//! length, Metadata as JSON
//! the volumes, each in frames (see `volume_archive`)
//! the keyspace (see `storage::keyspace`)
//! the guest store's keyspace, if the header has its revision
//! the registry's blobs, concatenated
//! ```
//!
//! Lengths are 4 bytes, big-endian. Version 2 adds the volumes, and version 3 the guest store. A snapshot has the lowest version that
//! can hold it, so that as many releases as possible read it.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, BufWriter, Cursor, Read, Seek, SeekFrom, Take, Write},
};

use component_base::Entropy;
use digest_io::IoWrapper;
use encryption::{Key, KeyId, Keyring};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use jiff::{SignedDuration, Timestamp};
use raft::Member;
use registry::Blob;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::SnapshotError;

const MAGIC: &str = "coracle-snapshot ";
const VERSION_WITHOUT_VOLUMES: u32 = 1;
const VERSION_WITHOUT_GUEST_STORE: u32 = 2;
const VERSION: u32 = 3;
const LINE_BYTES_MAX: u64 = 4096;
const CHECKSUM_BYTES: usize = 32;
/// [`Reader::open`] needs no more of a file than this.
pub(crate) const HEAD_BYTES_MAX: usize = 2 * LINE_BYTES_MAX as usize + CHECKSUM_BYTES;
/// The size of a chunk before encryption.
const CHUNK_BYTES: usize = 256 << 10;
/// Gathers the keyspace's many small reads and writes, because each call into the compressor is expensive.
const BUFFER_BYTES: usize = 64 << 10;

/// The unencrypted description of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    /// The time on the server's clock.
    pub created: Timestamp,
    /// The store's revision.
    pub revision: u64,
    /// The format version of the store.
    pub store_format: u32,
    /// The key that encrypts the snapshot.
    pub key: KeyId,
    /// The version of the CAs and service account keys, or 0 if the snapshot does not record it.
    #[serde(default)]
    pub pki_version: u64,
    /// The number of the registry's files that were left out, because no reachable server had them.
    pub missing_blobs: usize,
    /// The number of local volumes, including any that could not be copied.
    #[serde(default)]
    pub volumes: usize,
    /// The revision of the guest store, if the cluster has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_revision: Option<u64>,
}

impl Header {
    /// Sorts from oldest to newest. Revisions and PKI versions increase even on a host whose clock is wrong.
    pub(crate) fn order(&self) -> (u64, u64, Timestamp) {
        (self.revision, self.pki_version, self.created)
    }

    /// Whether the snapshot in the file `name` is certainly older than this one. Only a generated name proves that.
    pub fn follows(&self, name: &str) -> bool {
        crate::directory::parse_file_name(name).is_some_and(|(revision, _)| revision < self.revision)
    }

    /// Whether this snapshot is older than `time` by more than the clocks of a cluster's servers may differ. The order
    /// can contradict that: a restore raises the revision, so the snapshots of a rehearsal sort after all later ones.
    pub fn predates(&self, time: Timestamp) -> bool {
        const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(1);
        time.duration_since(self.created) > CLOCK_SKEW_MAX
    }
}

/// The state of a server outside its store.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata<N = Value> {
    /// The files of the PKI directory that all servers share, by relative path.
    pub pki: BTreeMap<String, String>,
    /// A key file with the keys of all stored Secrets. There are two during a rotation.
    pub encryption_keys: String,
    /// The network configuration, whose format the server defines.
    pub network: N,
    pub members: Vec<Member>,
    pub blobs: Vec<Blob>,
    /// The names of the PVs.
    #[serde(default)]
    pub volumes: Vec<String>,
}

impl<N> Metadata<N> {
    /// Returns the keys of the snapshot's Secrets.
    pub fn keyring(&self) -> Result<Keyring, SnapshotError> {
        Keyring::decode(self.encryption_keys.as_bytes())
            .map_err(|error| SnapshotError::Corrupt(format!("invalid encryption keys: {error}")))
    }
}

/// Writes a snapshot. `content` writes everything that follows the metadata.
pub(crate) fn write(
    out: &mut dyn Write,
    header: &Header,
    metadata: &Metadata,
    key: &Key,
    entropy: &dyn Entropy,
    content: impl FnOnce(&mut dyn Write) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    let version = match header.guest_revision {
        Some(_) => VERSION,
        None if metadata.volumes.is_empty() => VERSION_WITHOUT_VOLUMES,
        None => VERSION_WITHOUT_GUEST_STORE,
    };
    let head = format!("{MAGIC}{version}\n{}\n", serde_json::to_string(header).map_err(io::Error::from)?);
    out.write_all(head.as_bytes())?;
    let checksum = Sha256::new_with_prefix(&head);
    let contexts = Contexts::new(head.as_bytes());
    let chunks = ChunkWriter { out, checksum, contexts, key, entropy, pending: Vec::with_capacity(CHUNK_BYTES) };
    let mut plaintext = BufWriter::with_capacity(BUFFER_BYTES, GzEncoder::new(chunks, Compression::fast()));

    let metadata = serde_json::to_vec(metadata).map_err(io::Error::from)?;
    plaintext.write_all(&length_of(&metadata)?)?;
    plaintext.write_all(&metadata)?;
    content(&mut plaintext)?;

    let mut chunks = plaintext.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
    chunks.write_chunk()?;
    chunks.out.write_all(&chunks.checksum.finalize())?;
    Ok(chunks.out.flush()?)
}

/// An open snapshot whose header has been parsed.
pub(crate) struct Reader<R> {
    pub header: Header,
    /// The first two lines.
    head: Vec<u8>,
    input: BufReader<R>,
    /// The size of the chunks.
    body_bytes: u64,
}

impl<R: Read + Seek> Reader<R> {
    pub fn open(mut input: R) -> Result<Self, SnapshotError> {
        let size = input.seek(SeekFrom::End(0))?;
        input.rewind()?;
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        let mut head = Vec::new();

        let first_line = input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut head)?;
        let version = str::from_utf8(&head).ok().and_then(|line| line.strip_prefix(MAGIC)?.trim_end().parse().ok());
        match version {
            Some(VERSION_WITHOUT_VOLUMES..=VERSION) => {}
            Some(version) if version > VERSION => return Err(SnapshotError::TooNew),
            _ => return Err(SnapshotError::NotASnapshot),
        }

        input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut head)?;
        let header = serde_json::from_slice(&head[first_line..])
            .map_err(|error| SnapshotError::Corrupt(format!("invalid header: {error}")))?;
        let body_bytes = size.checked_sub((head.len() + CHECKSUM_BYTES) as u64);
        let body_bytes = body_bytes.ok_or_else(|| SnapshotError::Corrupt("it has no content".to_owned()))?;
        Ok(Self { header, head, input, body_bytes })
    }

    /// Reads the whole file and compares its checksum.
    pub fn verify(&mut self) -> Result<(), SnapshotError> {
        let mut actual = IoWrapper(Sha256::new_with_prefix(&self.head));
        let mut expected = [0; CHECKSUM_BYTES];
        io::copy(&mut self.input.by_ref().take(self.body_bytes), &mut actual)?;
        self.input.read_exact(&mut expected)?;
        if *actual.0.finalize() != expected {
            return Err(SnapshotError::Corrupt("checksum mismatch".to_owned()));
        }

        self.input.seek(SeekFrom::Start(self.head.len() as u64))?;
        Ok(())
    }

    /// Returns the metadata and a reader of what follows it. Only reading that to its end proves that it is complete.
    pub fn decrypt<N: DeserializeOwned>(self, keys: Keyring) -> Result<(Metadata<N>, impl Read), SnapshotError> {
        let input = self.input.take(self.body_bytes);
        let contexts = Contexts::new(&self.head);
        let chunks = ChunkReader { input, contexts, keys, chunk: Cursor::default() };
        let mut plaintext = BufReader::with_capacity(BUFFER_BYTES, GzDecoder::new(chunks));

        let metadata = serde_json::from_slice(&read_block(&mut plaintext, u32::MAX.into())?)
            .map_err(|error| SnapshotError::Corrupt(format!("invalid metadata: {error}")))?;
        Ok((metadata, plaintext))
    }
}

/// Generates the associated data of consecutive chunks.
struct Contexts {
    head_hash: [u8; 32],
    index: u64,
}

impl Contexts {
    fn new(head: &[u8]) -> Self {
        Self { head_hash: Sha256::digest(head).into(), index: 0 }
    }

    fn advance(&mut self) -> Vec<u8> {
        self.index += 1;
        [MAGIC.as_bytes(), &self.head_hash, &self.index.to_be_bytes()].concat()
    }
}

struct ChunkWriter<'a> {
    out: &'a mut dyn Write,
    checksum: Sha256,
    contexts: Contexts,
    key: &'a Key,
    entropy: &'a dyn Entropy,
    pending: Vec<u8>,
}

impl ChunkWriter<'_> {
    fn write_chunk(&mut self) -> io::Result<()> {
        let value = self.key.encrypt(&self.contexts.advance(), &self.pending, self.entropy);
        self.pending.clear();

        let chunk = [&length_of(&value)?[..], &value].concat();
        self.checksum.update(&chunk);
        self.out.write_all(&chunk)
    }
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() == CHUNK_BYTES {
            self.write_chunk()?;
        }

        let count = bytes.len().min(CHUNK_BYTES - self.pending.len());
        self.pending.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct ChunkReader<R> {
    input: Take<R>,
    contexts: Contexts,
    keys: Keyring,
    chunk: Cursor<Vec<u8>>,
}

impl<R: Read> Read for ChunkReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.fill_buf()?.is_empty() && self.input.limit() > 0 {
            let value = read_block(&mut self.input, 2 * CHUNK_BYTES as u64)?;
            let plaintext = self.keys.decrypt(&self.contexts.advance(), &value).map_err(|_| modified())?;
            self.chunk = Cursor::new(plaintext);
        }
        self.chunk.read(buffer)
    }
}

fn length_of(block: &[u8]) -> io::Result<[u8; 4]> {
    u32::try_from(block.len()).map(u32::to_be_bytes).map_err(io::Error::other)
}

fn read_block(input: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    let mut block = Vec::new();
    input.read_exact(&mut length)?;
    let length = u64::from(u32::from_be_bytes(length));

    let read = input.take(length.min(bytes_max)).read_to_end(&mut block)?;
    if read as u64 == length { Ok(block) } else { Err(modified()) }
}

fn modified() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot failed authentication: it was modified after it was saved")
}

#[cfg(test)]
pub(crate) mod tests {
    use component_base::entropy::SeededEntropy;

    use super::*;

    /// Returns a snapshot of `bytes` random bytes, its keys, and those bytes. Its revision is `seed`.
    pub fn snapshot(seed: u64, bytes: usize) -> (Vec<u8>, Keyring, Vec<u8>) {
        let entropy = SeededEntropy::new(seed);
        let key = Key::generate(&entropy);
        let mut content = vec![0; bytes];
        let mut file = Vec::new();
        entropy.fill(&mut content);

        let created = Timestamp::UNIX_EPOCH;
        let header = Header {
            created,
            revision: seed,
            store_format: 3,
            key: key.id(),
            pki_version: 1,
            missing_blobs: 0,
            volumes: 0,
            guest_revision: None,
        };
        let metadata = Metadata {
            pki: BTreeMap::new(),
            encryption_keys: String::new(),
            network: serde_json::json!({"domain": "cluster.local"}),
            members: Vec::new(),
            blobs: Vec::new(),
            volumes: Vec::new(),
        };
        write(&mut file, &header, &metadata, &key, &entropy, |out| Ok(out.write_all(&content)?)).unwrap();
        (file, Keyring::from_iter([key]), content)
    }

    fn verify(file: &[u8]) -> Result<(), SnapshotError> {
        Reader::open(Cursor::new(file))?.verify()
    }

    fn decrypt(file: &[u8], keys: &Keyring) -> Result<Vec<u8>, SnapshotError> {
        let mut reader = Reader::open(Cursor::new(file))?;
        let mut content = Vec::new();
        reader.verify()?;
        reader.decrypt::<Value>(keys.clone())?.1.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    fn content_of_any_size_round_trips() {
        for (seed, bytes) in (0..).zip([0, 1, CHUNK_BYTES - 200, CHUNK_BYTES, 2 * CHUNK_BYTES + 1]) {
            let (file, keys, content) = snapshot(seed, bytes);
            assert!(decrypt(&file, &keys).unwrap() == content, "{bytes}");
        }
    }

    #[test]
    fn every_truncation_and_flipped_bit_fails_verification() {
        let (file, _, _) = snapshot(1, 100);
        for offset in 0..file.len() {
            assert!(verify(&file[..offset]).is_err(), "truncated at {offset}");

            let mut flipped = file.clone();
            flipped[offset] ^= 1 << (offset % 8);
            assert!(verify(&flipped).is_err(), "flipped at {offset}");
        }
        assert!(verify(&[&file[..], b"\n"].concat()).is_err());
    }

    #[test]
    fn modified_snapshot_with_a_valid_checksum_fails_to_decrypt() {
        let (file, keys, _) = snapshot(2, 3 * CHUNK_BYTES + 100);
        let head = Reader::open(Cursor::new(&file)).unwrap().head;
        let mut body = &file[head.len()..file.len() - CHECKSUM_BYTES];
        let mut chunks = Vec::new();
        while !body.is_empty() {
            let value = read_block(&mut body, u64::MAX).unwrap();
            chunks.push([&length_of(&value).unwrap()[..], &value].concat());
        }
        let assemble = |head: &[u8], order: &[usize]| {
            let mut file = head.to_vec();
            order.iter().for_each(|index| file.extend(&chunks[*index]));
            [&file[..], &Sha256::digest(&file)].concat()
        };
        assert!(assemble(&head, &[0, 1, 2, 3]) == file);

        let other_head = String::from_utf8(head.clone()).unwrap().replace("\"revision\":2", "\"revision\":8");
        let modified = [
            assemble(other_head.as_bytes(), &[0, 1, 2, 3]),
            assemble(&head, &[0, 2, 1, 3]),
            assemble(&head, &[0, 1, 2]),
            assemble(&head, &[]),
        ];
        for file in modified {
            verify(&file).unwrap();
            assert!(decrypt(&file, &keys).is_err());
        }
    }

    #[test]
    fn other_files_and_newer_versions_are_named() {
        assert!(matches!(verify(b"PK\x03\x04"), Err(SnapshotError::NotASnapshot)));
        assert!(matches!(verify(b"coracle-snapshot 4\n"), Err(SnapshotError::TooNew)));
    }
}
