//! A set of keys, and its file.
//!
//! ```text
//! coracle-keys 1
//! ID SECRET        one line per key, oldest first, both in hex
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fs_utils::files;

use crate::{Key, KeyId};

const HEADER: &str = "coracle-keys 1";

/// A malformed keyring. The message never contains its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The first line is wrong.
    #[error("it does not start with `{HEADER}`")]
    Header,
    /// The line with this number is malformed, or its key does not match its ID.
    #[error("the key in line {0} is corrupt")]
    Key(usize),
}

/// An error reading or writing a key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The file could not be read or written.
    #[error("failed to access encryption keys in {}: {source}", path.display())]
    Io {
        /// The key file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is malformed.
    #[error("failed to parse encryption keys in {}: {source}", path.display())]
    Corrupt {
        /// The key file.
        path: PathBuf,
        /// The underlying error.
        source: ParseError,
    },
}

/// The reason a value could not be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The keyring lacks the value's key.
    #[error("encryption key {0} is missing")]
    UnknownKey(KeyId),
    /// The value is not encrypted, was modified, or belongs to another context.
    #[error("the value failed authentication")]
    Corrupt,
}

/// Keys, in the order in which they were added.
#[derive(Debug, Clone, Default)]
pub struct Keyring(Vec<Key>);

impl Keyring {
    /// Reads a key file. A missing file is an empty keyring.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed.
    pub fn read(path: &Path) -> Result<Self, KeyFileError> {
        match fs::read(path) {
            Ok(bytes) => Self::decode(&bytes).map_err(|source| KeyFileError::Corrupt { path: path.to_owned(), source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(KeyFileError::Io { path: path.to_owned(), source }),
        }
    }

    /// Replaces a key file atomically and durably, and creates its directory if necessary.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        let created = path.parent().map_or(Ok(()), files::create_private_dir);
        let written = created.and_then(|()| files::write_private(path, self.encode().as_bytes()));
        written.map_err(|source| KeyFileError::Io { path: path.to_owned(), source })
    }

    /// Returns the content of the key file, which includes the secrets.
    pub fn encode(&self) -> String {
        let lines = self.0.iter().map(|key| format!("{} {}\n", key.id(), hex::encode(key.secret)));
        format!("{HEADER}\n{}", lines.collect::<String>())
    }

    /// Parses the output of [`Self::encode`].
    ///
    /// # Errors
    /// Fails if any line is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, ParseError> {
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.lines();
        if lines.next() != Some(HEADER) {
            return Err(ParseError::Header);
        }

        let parse = |line: &str| {
            let (id, secret) = line.split_once(' ')?;
            let key = Key::new(hex::FromHex::from_hex(secret).ok()?);
            (id.parse() == Ok(key.id())).then_some(key)
        };
        lines.zip(2..).map(|(line, number)| parse(line).ok_or(ParseError::Key(number))).collect()
    }

    /// Returns all keys, oldest first.
    pub fn keys(&self) -> &[Key] {
        &self.0
    }

    /// Looks up a key.
    ///
    /// # Errors
    /// Fails with [`DecryptError::UnknownKey`].
    pub fn get(&self, id: KeyId) -> Result<&Key, DecryptError> {
        self.0.iter().find(|key| key.id() == id).ok_or(DecryptError::UnknownKey(id))
    }

    /// Returns a copy that also has `key`.
    #[must_use]
    pub fn with(&self, key: Key) -> Self {
        let id = key.id();
        self.0.iter().filter(|other| other.id() != id).cloned().chain([key]).collect()
    }

    /// Decrypts the output of [`Key::encrypt`].
    ///
    /// # Errors
    /// Fails if the key is missing or authentication fails.
    pub fn decrypt(&self, context: &[u8], value: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let id = KeyId::of(value).ok_or(DecryptError::Corrupt)?;
        self.get(id)?.decrypt(context, value).ok_or(DecryptError::Corrupt)
    }
}

impl FromIterator<Key> for Keyring {
    fn from_iter<I: IntoIterator<Item = Key>>(keys: I) -> Self {
        Self(keys.into_iter().collect())
    }
}
