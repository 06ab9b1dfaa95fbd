//! Encryption at rest, for the Secrets in the store and in the offline cache.
//!
//! ```text
//! "coracle:enc:v1:" │ key ID, 16 hex digits │ ":" │ nonce, 12 bytes │ ciphertext │ tag, 16 bytes
//! ```
//!
//! The cipher is ChaCha20-Poly1305, because many edge devices lack AES instructions. Nonces are random, which is safe
//! for 2³² values per key. The associated data is a context that the caller chooses, such as the value's store key, so
//! a value cannot be moved to another one.
//!
//! The data of Wasm guests is encrypted with a [`DataKey`] instead.

#![forbid(unsafe_code)]

mod data_key;
mod key;
mod keyring;
#[cfg(test)]
mod tests;

pub use self::{
    data_key::DataKey,
    key::{Key, KeyId},
    keyring::{DecryptError, KeyFileError, Keyring, ParseError},
};

/// The path of the key file, relative to the directory of a server or agent. It has a directory of its own, on which
/// an operator can mount another device.
pub const KEY_FILE: &str = "encryption/keys";
