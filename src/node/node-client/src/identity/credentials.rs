//! Credentials that a server signed in advance, so that the node needs no join token. They come from `coracle node
//! credentials`, or from the same process with `coracle up`. The node then renews them like any others.

use api_client::pool::Address;
use component_base::Clock;
use fs_utils::state_files;

use super::{IdentityFiles, JoinError, StoredIdentity, key_pair::CertifiedKeyPair, trust};

/// A node's pre-signed credentials. Certificates and keys are PEM.
#[derive(Clone)]
pub struct Credentials {
    /// The node's name.
    pub node_name: String,
    /// The cluster CA bundle.
    pub ca: String,
    /// The client certificate for the API server.
    pub certificate: String,
    /// The client certificate's private key.
    pub key: String,
    /// The kubelet's serving certificate, used until the node's addresses are known.
    pub serving_certificate: String,
    /// The serving certificate's private key.
    pub serving_key: String,
    /// The API server addresses.
    pub servers: Vec<Address>,
    /// Whether a running server has just issued them, so that `ca` is current even if the node has seen a later one.
    pub is_fresh: bool,
}

impl Credentials {
    /// Persists these credentials, unless the same node already has a certificate that expires later, or has
    /// followed a CA rotation since they were issued.
    ///
    /// # Errors
    /// If they are invalid, or if they are the node's first and have expired or cannot be written. A node renews only a
    /// certificate that it already has.
    pub(super) fn install(&self, files: &IdentityFiles, clock: &dyn Clock) -> Result<StoredIdentity, JoinError> {
        let given = CertifiedKeyPair::new(&self.certificate, &self.key).map_err(JoinError::Credentials)?;
        let serving =
            CertifiedKeyPair::new(&self.serving_certificate, &self.serving_key).map_err(JoinError::Credentials)?;
        let given_cas = trust::certificates(&self.ca);
        let known_cas = trust::known_cluster_cas(files)?;
        // The server has been restored from a backup that precedes a CA rotation.
        let is_ca_replaced = self.is_fresh && given_cas.first() != known_cas.first();
        let is_same_node = !is_ca_replaced
            && state_files::read(&files.name())?.is_some_and(|name| name.trim() == self.node_name)
            && given_cas.iter().any(|ca| known_cas.contains(ca));
        let predate_rotation =
            given_cas.first().is_some_and(|ca| known_cas.iter().position(|known| known == ca) > Some(0));
        if !is_same_node && clock.now() >= given.expiry() {
            return Err(JoinError::CredentialsExpired { at: given.expiry() });
        }

        // An unreadable file is replaced.
        let stored = CertifiedKeyPair::read(&files.client())
            .ok()
            .flatten()
            .filter(|stored| is_same_node && (predate_rotation || stored.expiry() > given.expiry()));

        let client = match stored {
            Some(stored) => stored,
            None if is_same_node => {
                let written = given.write(&files.client()).and_then(|()| trust::store_cluster_cas(files, &self.ca));
                state_files::warn_if_failed(written);
                given
            }
            None => {
                // The name is written last, so that after a power loss a half-written identity is not attributed to
                // this node.
                given.write(&files.client())?;
                trust::reset(files, &self.ca)?;
                state_files::write(&files.name(), self.node_name.as_bytes())?;
                given
            }
        };

        let stored_serving = CertifiedKeyPair::read(&files.serving()).ok().flatten();
        if !is_same_node {
            serving.write(&files.serving())?;
        } else if stored_serving.is_none_or(|stored_serving| !stored_serving.is_valid(clock.now())) {
            state_files::warn_if_failed(serving.write(&files.serving()));
        }
        let ca = state_files::read(&files.ca())?.unwrap_or_else(|| self.ca.clone());
        Ok(StoredIdentity { node_name: self.node_name.clone(), ca, client })
    }
}

#[cfg(test)]
mod tests {
    use component_base::clock::ManualClock;
    use jiff::Timestamp;

    use super::*;

    fn key_pair(until: i32) -> (String, String) {
        let key = rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::new(vec!["n".to_owned()]).expect("a name");
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(until, 1, 1);
        (params.self_signed(&key).expect("signing succeeds").pem(), key.serialize_pem())
    }

    fn credentials(name: &str, until: i32) -> Credentials {
        let (certificate, key) = key_pair(until);
        let (serving_certificate, serving_key) = key_pair(until);
        let node_name = name.to_owned();
        let ca = super::super::certificate_pem(b"ca");
        Credentials {
            node_name,
            ca,
            certificate,
            key,
            serving_certificate,
            serving_key,
            servers: Vec::new(),
            is_fresh: false,
        }
    }

    #[test]
    fn only_fresh_credentials_undo_a_ca_rotation() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let files = IdentityFiles { dir: dir.path().to_owned() };
        let clock = ManualClock::new(Timestamp::UNIX_EPOCH);
        let original = credentials("n", 2027);
        let rotated = super::super::certificate_pem(b"rotated");
        original.install(&files, &clock).expect("valid");
        trust::store_cluster_cas(&files, &rotated).expect("writable");

        assert_eq!(original.install(&files, &clock).expect("valid").ca, rotated);
        let restored = Credentials { is_fresh: true, ..credentials("n", 2026) };
        let stored = restored.install(&files, &clock).expect("valid");
        assert_eq!(stored.ca, restored.ca);
        assert!(stored.client.pem().contains(&restored.certificate));
    }

    #[test]
    fn later_expiry_wins_only_for_the_same_node() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let files = IdentityFiles { dir: dir.path().to_owned() };
        let at = |year: &str| ManualClock::new(format!("{year}-06-01T00:00:00Z").parse::<Timestamp>().expect("a time"));
        let expiry = |given: &Credentials, year: &str| {
            given.install(&files, &at(year)).map(|stored| stored.client.expiry().to_string()[..4].to_owned())
        };
        let first = credentials("n", 2027);
        let second = credentials("n", 2029);
        let other = credentials("m", 2028);
        assert_eq!(expiry(&first, "2026").expect("valid"), "2027");
        assert_eq!(expiry(&second, "2026").expect("valid"), "2029");
        assert_eq!(expiry(&first, "2028").expect("the stored certificate is still valid"), "2029");
        assert_eq!(expiry(&other, "2026").expect("another node"), "2028");
        assert_eq!(expiry(&first, "2026").expect("the first node again"), "2027");
        assert_eq!(expiry(&first, "2029").expect("it can be renewed"), "2027");

        let ended = expiry(&other, "2029").expect_err("expired before their first use").to_string();
        assert!(ended.contains("2028-01-01") && ended.contains("coracle node credentials"), "{ended}");
        assert_eq!(expiry(&first, "2029").expect("nothing was written"), "2027");
        let broken = Credentials { certificate: "nonsense".to_owned(), ..first };
        assert!(matches!(broken.install(&files, &at("2026")), Err(JoinError::Credentials(_))));
    }
}
