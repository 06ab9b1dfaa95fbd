//! Password hashing. The limits keep a call to a few seconds, and are well above OWASP's recommendations.

use std::num::NonZeroU32;

use base64::{
    Engine, alphabet,
    engine::{GeneralPurpose, general_purpose::NO_PAD},
};
use ring::{digest, pbkdf2};

use super::{Error, Hash};

/// The limit of the iterations times the blocks of the output.
const PBKDF2_WORK_MAX: u64 = 1 << 24;
/// The limit of `n * r * p`.
const SCRYPT_WORK_MAX: u64 = 1 << 23;
/// The limit of `r * p`. The salt is hashed four times as often.
const SCRYPT_BLOCKS_MAX: u64 = 1 << 10;
const SCRYPT_BLOCK_BYTES: usize = 128;
const BCRYPT_COST_MAX: u32 = 16;
const SALT_BYTES_MAX: usize = 64 << 10;
const OUTPUT_BYTES_MAX: u32 = 4 << 10;

/// The length of `$2b$10$`.
const BCRYPT_PREFIX_LENGTH: usize = 7;
const BCRYPT_SALT_LENGTH: usize = 22;
/// crypt(3) ignores the unused bits of the salt's last character.
const BCRYPT_BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));

pub(super) fn pbkdf2(hash: Hash, password: &[u8], salt: &[u8], iterations: u32, length: u32) -> Result<Vec<u8>, Error> {
    let (algorithm, block_bytes) = match hash {
        Hash::Sha1 => (pbkdf2::PBKDF2_HMAC_SHA1, digest::SHA1_OUTPUT_LEN),
        Hash::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, digest::SHA256_OUTPUT_LEN),
        Hash::Sha384 => (pbkdf2::PBKDF2_HMAC_SHA384, digest::SHA384_OUTPUT_LEN),
        Hash::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, digest::SHA512_OUTPUT_LEN),
    };
    let iterations = NonZeroU32::new(iterations).ok_or_else(|| invalid("PBKDF2 needs at least one iteration"))?;
    let mut output = output_buffer(salt, length)?;
    let work = u64::from(iterations.get()) * output.len().div_ceil(block_bytes) as u64;
    check_limit("the number of PBKDF2 iterations", work, PBKDF2_WORK_MAX)?;

    pbkdf2::derive(algorithm, iterations, salt, password, &mut output);
    Ok(output)
}

/// Valid parameters of scrypt.
pub(super) struct Scrypt(scrypt::Params);

impl Scrypt {
    pub fn new(n: u64, r: u32, p: u32) -> Result<Self, Error> {
        if n < 2 || !n.is_power_of_two() {
            return Err(invalid("scrypt's N must be a power of 2, and at least 2"));
        }
        let blocks = u64::from(r) * u64::from(p);
        check_limit("scrypt's r * p", blocks, SCRYPT_BLOCKS_MAX)?;
        check_limit("scrypt's N * r * p", n.saturating_mul(blocks), SCRYPT_WORK_MAX)?;

        // Node.js enforces this bound of RFC 7914, and the crate does not.
        let is_bounded = u64::from(n.ilog2()) < 16 * u64::from(r);
        let params = scrypt::Params::new(n.ilog2() as u8, r, p).ok().filter(|_| is_bounded);
        params.map(Self).ok_or_else(|| invalid("scrypt's r and p must be positive, and N less than 2^(16 * r)"))
    }

    /// Returns the memory that [`Self::derive`] allocates.
    pub fn memory_bytes(&self) -> usize {
        let n = 1 << self.0.log_n();
        SCRYPT_BLOCK_BYTES * self.0.r() as usize * (n + self.0.p() as usize + 1)
    }

    pub fn derive(&self, password: &[u8], salt: &[u8], length: u32) -> Result<Vec<u8>, Error> {
        let mut output = output_buffer(salt, length)?;
        if !output.is_empty() {
            scrypt::scrypt(password, salt, &self.0, &mut output).map_err(invalid)?;
        }
        Ok(output)
    }
}

pub(super) fn bcrypt(password: &[u8], setting: &str) -> Result<String, Error> {
    let (version, cost, salt) =
        parse_setting(setting).ok_or_else(|| invalid("a bcrypt salt is $2b$, two digits, $ and 22 characters"))?;
    check_limit("the cost of bcrypt", cost.into(), BCRYPT_COST_MAX.into())?;
    Ok(bcrypt::hash_with_salt(password, cost, salt).map_err(invalid)?.format_for_version(version))
}

/// Returns the version, the cost and the salt.
fn parse_setting(setting: &str) -> Option<(bcrypt::Version, u32, [u8; 16])> {
    let (prefix, rest) = setting.split_at_checked(BCRYPT_PREFIX_LENGTH)?;
    let (version, cost) = prefix.strip_prefix('$')?.strip_suffix('$')?.split_once('$')?;
    let version = match version {
        "2a" => bcrypt::Version::TwoA,
        "2b" => bcrypt::Version::TwoB,
        "2y" => bcrypt::Version::TwoY,
        _ => return None,
    };

    let salt = BCRYPT_BASE64.decode(rest.get(..BCRYPT_SALT_LENGTH)?).ok()?;
    Some((version, cost.parse().ok()?, salt.try_into().ok()?))
}

/// Allocates the output. The salt is limited too, because it is hashed again for each block.
fn output_buffer(salt: &[u8], length: u32) -> Result<Vec<u8>, Error> {
    check_limit("the length of the salt", salt.len() as u64, SALT_BYTES_MAX as u64)?;
    check_limit("the length of the derived key", length.into(), OUTPUT_BYTES_MAX.into())?;
    Ok(vec![0; length as usize])
}

fn check_limit(name: &str, value: u64, limit: u64) -> Result<(), Error> {
    if value > limit {
        return Err(Error::LimitExceeded(format!("{name} is {value}, and the limit is {limit}")));
    }
    Ok(())
}

fn invalid(reason: impl ToString) -> Error {
    Error::InvalidParameters(reason.to_string())
}
