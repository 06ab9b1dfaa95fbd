//! One key, and the format of the values that it encrypts.

use std::{fmt, str::FromStr};

use component_base::Entropy;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest,
};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "coracle:enc:v1:";
const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
/// The length of the prefix, the key ID and the colon.
const HEADER_BYTES: usize = PREFIX.len() + 2 * ID_BYTES + 1;

/// The public name of a key: a truncated hash of it, which also detects a corrupt key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyId([u8; ID_BYTES]);

impl KeyId {
    /// Returns the ID of the key that encrypted `value`, or `None` if it is not encrypted.
    pub fn of(value: &[u8]) -> Option<Self> {
        let digits = value.get(..HEADER_BYTES)?.strip_prefix(PREFIX.as_bytes())?.strip_suffix(b":")?;
        hex::FromHex::from_hex(digits).ok().map(Self)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl FromStr for KeyId {
    type Err = hex::FromHexError;

    fn from_str(digits: &str) -> Result<Self, Self::Err> {
        hex::FromHex::from_hex(digits).map(Self)
    }
}

impl TryFrom<String> for KeyId {
    type Error = hex::FromHexError;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        digits.parse()
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> Self {
        id.to_string()
    }
}

/// A 256-bit secret key. `Debug` shows only its ID.
#[derive(Clone)]
pub struct Key {
    id: KeyId,
    pub(crate) secret: [u8; KEY_BYTES],
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Key({})", self.id)
    }
}

impl Key {
    /// Generates a random key.
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut secret = [0; KEY_BYTES];
        entropy.fill(&mut secret);
        Self::new(secret)
    }

    pub(crate) fn new(secret: [u8; KEY_BYTES]) -> Self {
        let hash = digest::digest(&digest::SHA256, &[PREFIX.as_bytes(), &secret].concat());
        Self { id: KeyId(std::array::from_fn(|index| hash.as_ref()[index])), secret }
    }

    /// Returns the ID that values encrypted with this key carry.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Encrypts `plaintext`. Decrypting it requires the same `context`.
    pub fn encrypt(&self, context: &[u8], plaintext: &[u8], entropy: &dyn Entropy) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        entropy.fill(&mut nonce);

        let mut value = Vec::with_capacity(HEADER_BYTES + NONCE_LEN + plaintext.len() + CHACHA20_POLY1305.tag_len());
        value.extend_from_slice(format!("{PREFIX}{}:", self.id).as_bytes());
        value.extend_from_slice(&nonce);
        value.extend_from_slice(plaintext);

        let (nonce, data) = (Nonce::assume_unique_for_key(nonce), &mut value[HEADER_BYTES + NONCE_LEN..]);
        let tag = self.cipher().seal_in_place_separate_tag(nonce, Aad::from(context), data);
        value.extend_from_slice(tag.expect("a value is smaller than the cipher's limit of 256 GiB").as_ref());
        value
    }

    /// Returns `None` if authentication fails.
    pub(crate) fn decrypt(&self, context: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let (nonce, ciphertext) = value.get(HEADER_BYTES..)?.split_first_chunk()?;
        let (nonce, mut data) = (Nonce::assume_unique_for_key(*nonce), ciphertext.to_vec());
        let length = self.cipher().open_in_place(nonce, Aad::from(context), &mut data).ok()?.len();
        data.truncate(length);
        Some(data)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.secret).expect("the key has the cipher's length"))
    }
}
