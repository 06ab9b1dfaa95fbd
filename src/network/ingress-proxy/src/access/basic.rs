//! Basic authentication (RFC 7617).

use std::{collections::HashSet, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderMap, HeaderValue, header};
use ingress_config::{InvalidRoute, PasswordHash, parse_header_value, parse_htpasswd};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::password;
use crate::proxy::ProxyError;

/// `htpasswd` has the same limit. The time that SHA-crypt takes is quadratic in the length.
const MAX_PASSWORD_BYTES: usize = 255;
/// Wrong passwords can occupy at most this many CPUs.
const MAX_RUNNING_HASHES: usize = 2;
/// Further requests with a password that is not cached get 503.
const MAX_PENDING_HASHES: usize = 256;
const MAX_CACHED_PASSWORDS: usize = 4096;

#[derive(PartialEq)]
pub struct BasicAuth {
    /// The value of `WWW-Authenticate`.
    pub challenge: HeaderValue,
    /// Not empty. The first entry of a user applies.
    users: Vec<(String, PasswordHash)>,
}

impl BasicAuth {
    pub fn compile(config: &ingress_config::BasicAuth) -> Result<Self, InvalidRoute> {
        let realm = config.realm.replace('\\', "\\\\").replace('"', "\\\"");
        let users = parse_htpasswd(&config.htpasswd)?;
        Ok(Self {
            challenge: parse_header_value(&format!("Basic realm=\"{realm}\""))?,
            users: users.into_iter().map(|(user, hash)| (user.to_owned(), hash)).collect(),
        })
    }

    /// Whether a request has valid credentials.
    pub async fn verify(&self, verifier: &Verifier, headers: &HeaderMap) -> Result<bool, ProxyError> {
        let Some((user, password)) = credentials(headers) else { return Ok(false) };
        let known = self.users.iter().find(|(name, _)| name.as_bytes() == user);

        // An unknown user's password is hashed too, so that the response time does not reveal who has an account.
        let Some((_, hash)) = known.or(self.users.first()) else { return Ok(false) };
        Ok(verifier.verify(hash, password).await? && known.is_some())
    }
}

/// The user and the password in the request's only `Authorization` header.
fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut values = headers.get_all(header::AUTHORIZATION).into_iter();
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let (_, encoded) =
        value.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;

    let mut user = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let password = user.split_off(user.iter().position(|byte| *byte == b':')? + 1);
    user.pop();
    (password.len() <= MAX_PASSWORD_BYTES).then_some((user, password))
}

/// Runs slow hashes off the event loop, and caches the passwords that matched.
pub struct Verifier {
    /// Digests of a hash and its password. Changing a password changes the hash, so its old entry no longer applies.
    verified: Mutex<HashSet<[u8; 32]>>,
    pending: Semaphore,
    running: Arc<Semaphore>,
}

impl Default for Verifier {
    fn default() -> Self {
        Self {
            verified: Mutex::default(),
            pending: Semaphore::new(MAX_PENDING_HASHES),
            running: Arc::new(Semaphore::new(MAX_RUNNING_HASHES)),
        }
    }
}

impl Verifier {
    async fn verify(&self, hash: &PasswordHash, password: Vec<u8>) -> Result<bool, ProxyError> {
        if !password::is_slow(hash) {
            return Ok(password::matches(hash, &password));
        }

        // No field of a hash contains a colon, so the input is unambiguous.
        let fields = format!("{:?}:{}:{}:", hash.scheme, hash.salt, hash.digest);
        let key: [u8; 32] = Sha256::new().chain_update(fields).chain_update(&password).finalize().into();
        let is_cached = || self.verified.lock().contains(&key);
        if is_cached() {
            return Ok(true);
        }

        let _pending = self.pending.try_acquire().map_err(|_| ProxyError::AuthOverloaded)?;
        let running = self.running.clone().acquire_owned().await.map_err(|_| ProxyError::AuthOverloaded)?;
        // A browser sends several requests at once.
        if is_cached() {
            return Ok(true);
        }

        // The job returns the permit, so that it is held even if the client disconnects.
        let hash = hash.clone();
        let job = spawn_blocking(move || (password::matches(&hash, &password), running));
        let (is_match, _running) = job.await.map_err(|_| ProxyError::AuthFailed)?;
        if is_match {
            let mut verified = self.verified.lock();
            if verified.len() >= MAX_CACHED_PASSWORDS {
                verified.clear();
            }
            verified.insert(key);
        }
        Ok(is_match)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn cached_password_passes_while_the_queue_is_full() {
        let verifier = Verifier::default();
        let line = format!("a:{}", bcrypt::hash("right", 4).expect("a valid cost"));
        let (_, hash) = parse_htpasswd(&line).expect("valid").remove(0);
        assert_eq!(verifier.verify(&hash, "right".into()).await, Ok(true));
        assert_eq!(verifier.verify(&hash, "wrong".into()).await, Ok(false));

        let _busy = verifier.running.acquire_many(MAX_RUNNING_HASHES as u32).await.expect("open");
        let mut queue: Vec<_> =
            (0..MAX_PENDING_HASHES).map(|_| verifier.verify(&hash, "wrong".into()).boxed()).collect();
        assert!(queue.iter_mut().all(|waiting| waiting.now_or_never().is_none()));

        assert_eq!(verifier.verify(&hash, "wrong".into()).await, Err(ProxyError::AuthOverloaded));
        assert_eq!(verifier.verify(&hash, "right".into()).await, Ok(true));
    }
}
