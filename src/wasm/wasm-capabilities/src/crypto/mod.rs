//! `coracle:crypto`: password hashing and signatures for guests whose interpreter is too slow for them.
//!
//! Every call runs on a blocking thread, and is charged to the container when it ends. It cannot be preempted, so its work is
//! bounded, and a component hashes one password at a time. A container that has overdrawn its CPU quota is throttled before its
//! next hash starts.

mod curves;
mod key_formats;
mod passwords;
mod rsa;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::{sync::Semaphore, task::spawn_blocking};
use wasmtime::component::Linker;

use self::{
    bindings::coracle::crypto::operations::{self, Curve, Error, Hash, Key, KeyFormat, Scheme},
    passwords::Scrypt,
};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host, Outcome,
    configured,
};

mod bindings {
    wasmtime::component::bindgen!({
        path: "../../../adapters/wit/deps/crypto.wit",
        interfaces: "import coracle:crypto/operations@0.1.0;",
        imports: { default: async | trappable },
        additional_derives: [PartialEq],
    });
}

pub(crate) struct Crypto {
    host: Arc<dyn Host>,
    /// Signatures take no permit, so that a request with a token does not wait behind logins.
    password_hashing: Arc<Semaphore>,
}

impl Capability for Crypto {
    const INTERFACES: &[&str] = &["coracle:crypto/operations@0.1.0"];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        operations::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(_context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self { host: host.clone(), password_hashing: Arc::new(Semaphore::new(1)) })
    }
}

impl Crypto {
    /// Runs `work` on a blocking thread, whose CPU time is charged to the container.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Outcome<T, Error> {
        let host = self.host.clone();
        let metered = move || {
            let _meter = host.meter_thread();
            work()
        };
        Ok(spawn_blocking(metered).await?)
    }

    /// Like [`Self::run`], after the component's earlier hashes, and with `memory_bytes` charged to the container.
    async fn hash_password<T: Send + 'static>(
        &self,
        memory_bytes: usize,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Outcome<T, Error> {
        let permit = self.password_hashing.clone().acquire_owned().await?;
        let host = self.host.clone();

        // The thread owns the permit, because it outlives a cancelled call. It releases the permit after the meter's charge.
        let metered = move || {
            let _permit = permit;
            let _meter = host.meter_thread();
            let _reservation = host.reserve(memory_bytes).map_err(|error| Error::LimitExceeded(error.to_string()))?;
            work()
        };
        Ok(spawn_blocking(metered).await?)
    }
}

impl CapabilitiesCtxView<'_> {
    fn crypto(&self) -> wasmtime::Result<&Crypto> {
        Ok(configured(&self.state.container.crypto)?)
    }
}

impl operations::Host for CapabilitiesCtxView<'_> {
    async fn pbkdf2(
        &mut self,
        hash: Hash,
        password: Vec<u8>,
        salt: Vec<u8>,
        iterations: u32,
        length: u32,
    ) -> Outcome<Vec<u8>, Error> {
        let memory_bytes = password.len() + salt.len();
        let derive = move || passwords::pbkdf2(hash, &password, &salt, iterations, length);
        self.crypto()?.hash_password(memory_bytes, derive).await
    }

    async fn scrypt(
        &mut self,
        password: Vec<u8>,
        salt: Vec<u8>,
        n: u64,
        r: u32,
        p: u32,
        length: u32,
    ) -> Outcome<Vec<u8>, Error> {
        let scrypt = match Scrypt::new(n, r, p) {
            Ok(scrypt) => scrypt,
            Err(error) => return Ok(Err(error)),
        };
        let memory_bytes = scrypt.memory_bytes() + password.len() + salt.len();
        self.crypto()?.hash_password(memory_bytes, move || scrypt.derive(&password, &salt, length)).await
    }

    async fn bcrypt(&mut self, password: Vec<u8>, setting: String) -> Outcome<String, Error> {
        self.crypto()?.hash_password(password.len(), move || passwords::bcrypt(&password, &setting)).await
    }

    async fn decode_key(&mut self, format: KeyFormat, der: Vec<u8>) -> Outcome<Key, Error> {
        self.crypto()?.run(move || key_formats::decode(format, &der)).await
    }

    async fn encode_key(&mut self, format: KeyFormat, key: Key) -> Outcome<Vec<u8>, Error> {
        self.crypto()?.run(move || key_formats::encode(format, &key)).await
    }

    async fn generate_key(&mut self, curve: Curve) -> Outcome<Key, Error> {
        self.crypto()?.run(move || curves::generate(curve).map(Key::Curve)).await
    }

    async fn sign(&mut self, scheme: Scheme, key: Key, message: Vec<u8>) -> Outcome<Vec<u8>, Error> {
        let sign = move || match &key {
            Key::Rsa(key) => rsa::sign(scheme, key, &message),
            Key::Curve(key) => curves::sign(scheme, key, &message),
        };
        self.crypto()?.run(sign).await
    }

    async fn verify(&mut self, scheme: Scheme, key: Key, message: Vec<u8>, signature: Vec<u8>) -> Outcome<bool, Error> {
        let verify = move || match &key {
            Key::Rsa(key) => rsa::verify(scheme, key, &message, &signature),
            Key::Curve(key) => curves::verify(scheme, key, &message, &signature),
        };
        self.crypto()?.run(verify).await
    }
}

impl Error {
    fn invalid_key(reason: impl ToString) -> Self {
        Self::InvalidKey(reason.to_string())
    }

    fn wrong_scheme() -> Self {
        Self::invalid_key("the key is of another algorithm")
    }

    fn not_private() -> Self {
        Self::invalid_key("the operation needs a private key")
    }
}
