//! A data encryption key, for envelope encryption of values that are written at a high rate.
//!
//! ```text
//! format, 1 byte │ salt, 12 bytes │ nonce, 12 bytes │ ciphertext │ tag, 16 bytes
//! ```
//!
//! Each value has a key of its own, the HMAC-SHA-256 of its random salt. As with XChaCha20, this lifts the limit that random
//! nonces put on the number of values, which a busy store would reach within days.

use component_base::Entropy;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
};

use crate::DecryptError;

const FORMAT: u8 = 1;
const SALT_BYTES: usize = 12;

/// A 256-bit secret key, which its owner stores encrypted with a [`Key`](crate::Key).
pub struct DataKey(hmac::Key);

impl DataKey {
    /// The length of the secret.
    pub const BYTES: usize = 32;

    /// Creates the key from a random secret.
    pub fn new(secret: &[u8; Self::BYTES]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Encrypts `plaintext`. Decrypting it requires the same `context`.
    pub fn encrypt(&self, context: &[u8], plaintext: &[u8], entropy: &dyn Entropy) -> Vec<u8> {
        let mut salt = [0; SALT_BYTES];
        let mut nonce = [0; NONCE_LEN];
        entropy.fill(&mut salt);
        entropy.fill(&mut nonce);

        let start = 1 + SALT_BYTES + NONCE_LEN;
        let mut value = Vec::with_capacity(start + plaintext.len() + CHACHA20_POLY1305.tag_len());
        for field in [&[FORMAT][..], &salt, &nonce, plaintext] {
            value.extend_from_slice(field);
        }

        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.cipher(&salt).seal_in_place_separate_tag(nonce, Aad::from(context), &mut value[start..]);
        value.extend_from_slice(tag.expect("a value is smaller than the cipher's limit of 256 GiB").as_ref());
        value
    }

    /// Decrypts the output of [`Self::encrypt`].
    ///
    /// # Errors
    /// Fails with [`DecryptError::Corrupt`].
    pub fn decrypt(&self, context: &[u8], value: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let open = || {
            let (salt, rest) = value.strip_prefix(&[FORMAT])?.split_first_chunk()?;
            let (nonce, ciphertext) = rest.split_first_chunk()?;
            let nonce = Nonce::assume_unique_for_key(*nonce);

            let mut data = ciphertext.to_vec();
            let length = self.cipher(salt).open_in_place(nonce, Aad::from(context), &mut data).ok()?.len();
            data.truncate(length);
            Some(data)
        };
        open().ok_or(DecryptError::Corrupt)
    }

    fn cipher(&self, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, hmac::sign(&self.0, salt).as_ref());
        LessSafeKey::new(key.expect("the hash has the length of the cipher's key"))
    }
}
