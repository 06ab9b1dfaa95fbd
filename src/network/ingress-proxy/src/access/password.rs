//! The password hashes of htpasswd files.

use base64::{Engine, prelude::BASE64_STANDARD};
use ingress_config::{HashScheme, PasswordHash};
use md5::{Digest, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use sha_crypt::Params;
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
        HashScheme::Sha256Crypt(rounds) => sha_params(rounds).map(|params| sha256_crypt(password, salt, params)),
        HashScheme::Sha512Crypt(rounds) => sha_params(rounds).map(|params| sha512_crypt(password, salt, params)),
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

    encode(&state, MD5_CRYPT_GROUPS)
}

fn sha_params(rounds: usize) -> Option<Params> {
    Params::new(rounds.try_into().ok()?).ok()
}

/// The crate's own verifier rejects some of the salts that crypt(3) accepts.
fn sha256_crypt(password: &[u8], salt: &[u8], params: Params) -> String {
    let groups = (0..10).map(|index| {
        let mut group = vec![index, index + 10, index + 20];
        group.rotate_right(index % 3);
        group
    });
    encode(&sha_crypt::sha256_crypt(password, salt, params), groups.chain([vec![31, 30]]))
}

fn sha512_crypt(password: &[u8], salt: &[u8], params: Params) -> String {
    let groups = (0..21).map(|index| {
        let mut group = vec![index, index + 21, index + 42];
        group.rotate_left(index % 3);
        group
    });
    encode(&sha_crypt::sha512_crypt(password, salt, params), groups.chain([vec![63]]))
}

/// Encodes the bytes of a digest in the base64 of crypt(3), by groups of their indices.
fn encode(digest: &[u8], groups: impl IntoIterator<Item = impl AsRef<[usize]>>) -> String {
    let mut encoded = String::new();
    for group in groups {
        let group = group.as_ref();
        let bits = group.iter().fold(0, |bits, index| bits << 8 | usize::from(digest[*index]));
        encoded.extend((0..=group.len()).map(|digit| char::from(CRYPT_ALPHABET[bits >> (6 * digit) & 63])));
    }
    encoded
}
