//! The password hashes of htpasswd files.

use base64::{Engine, prelude::BASE64_STANDARD};
use ingress_config::{HashScheme, PasswordHash};
use md5::{Digest, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use sha_crypt::{Sha256Params, Sha512Params, sha256_crypt_b64, sha512_crypt_b64};
use subtle::ConstantTimeEq;

const CRYPT_ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
const MD5_CRYPT_ROUNDS: usize = 1000;
/// The order in which MD5-crypt encodes the digest's bytes.
const MD5_CRYPT_GROUPS: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];

/// Whether [`matches()`] would stall an event loop.
pub fn is_slow(hash: &PasswordHash) -> bool {
    !matches!(hash.scheme, HashScheme::Plain | HashScheme::Sha1)
}

/// Checks a password. The time does not depend on how much of it is right.
pub fn matches(hash: &PasswordHash, password: &[u8]) -> bool {
    let salt = hash.salt.as_bytes();
    let computed = match hash.scheme {
        HashScheme::Bcrypt => return bcrypt::verify(password, &hash.digest).unwrap_or(false),
        HashScheme::Plain => return digests_match(password, hash.digest.as_bytes()),
        HashScheme::Sha1 => Some(BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password))),
        HashScheme::Md5Crypt(prefix) => Some(md5_crypt(prefix, password, salt)),
        HashScheme::Sha256Crypt(rounds) => {
            Sha256Params::new(rounds).and_then(|params| sha256_crypt_b64(password, salt, &params)).ok()
        }
        HashScheme::Sha512Crypt(rounds) => {
            Sha512Params::new(rounds).and_then(|params| sha512_crypt_b64(password, salt, &params)).ok()
        }
    };
    computed.is_some_and(|computed| digests_match(computed.as_bytes(), hash.digest.as_bytes()))
}

/// Compares in constant time. Hashing first also hides the lengths.
fn digests_match(one: &[u8], other: &[u8]) -> bool {
    digest(&SHA256, one).as_ref().ct_eq(digest(&SHA256, other).as_ref()).into()
}

/// FreeBSD's MD5-crypt. Apache's apr1 differs only in the prefix.
fn md5_crypt(prefix: &str, password: &[u8], salt: &[u8]) -> String {
    let alternate = Md5::digest([password, salt, password].concat());
    let mut input = [password, prefix.as_bytes(), salt].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        input.push(if length & 1 == 1 { 0 } else { password[0] });
        length >>= 1;
    }

    let mut state = Md5::digest(input);
    for round in 0..MD5_CRYPT_ROUNDS {
        let (first, last) = if round % 2 == 1 { (password, &state[..]) } else { (&state[..], password) };
        let mut hasher = Md5::new_with_prefix(first);
        if round % 3 != 0 {
            hasher.update(salt);
        }
        if round % 7 != 0 {
            hasher.update(password);
        }
        state = hasher.chain_update(last).finalize();
    }

    let mut encoded = String::new();
    for group in MD5_CRYPT_GROUPS {
        let bits = group.iter().fold(0, |bits, index| bits << 8 | usize::from(state[*index]));
        encoded.extend((0..=group.len()).map(|digit| char::from(CRYPT_ALPHABET[bits >> (6 * digit) & 63])));
    }
    encoded
}
