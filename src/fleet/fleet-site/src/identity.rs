//! The site's name and certificates, in a Secret, so that every server of the site has them.

use component_base::{Clock, SystemClock};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::NAMESPACE;

const NAME: &str = "coracle-site";
const KEY: &str = "identity.json";
const RENEW_AFTER: SignedDuration = SignedDuration::from_hours(180 * 24);

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// The name of the Site, once the site has enrolled.
    pub name: Option<String>,
    /// The last token that the site has had while the hub accepted it. A revoked site enrolls again only with another.
    pub token_id: String,
    /// The [hardware](crate::Config::hardware) that has enrolled. It only decides a conflict, since a site may be restored on other hardware.
    #[serde(default)]
    pub hardware: String,
    /// The hub's CAs, in PEM.
    pub cas: String,
    /// The newest first. The hub has the other until the renewal reaches it, and again if it is restored from a snapshot.
    pub certificates: Vec<Certificate>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate and its private key.
    pub pem: String,
    pub digest: String,
    created: Timestamp,
}

impl Identity {
    pub async fn read(client: &Client) -> kube::Result<Self> {
        let secret = secrets(client).get_opt(NAME).await?;
        let json = secret.and_then(|secret| secret.data?.remove(KEY));
        json.map_or_else(
            || Ok(Self::default()),
            |json| serde_json::from_slice(&json.0).map_err(kube::Error::SerdeError),
        )
    }

    pub async fn write(&self, client: &Client) -> kube::Result<()> {
        let data = json!({KEY: ByteString(json!(self).to_string().into_bytes())});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": NAME}, "data": data});
        secrets(client).patch(NAME, &PatchParams::apply(NAME).force(), &Patch::Apply(secret)).await.map(drop)
    }

    pub fn needs_renewal(&self) -> bool {
        self.certificates.first().is_none_or(|newest| SystemClock.now().duration_since(newest.created) > RENEW_AFTER)
    }

    /// Adds a certificate with a new key. The hub must have accepted the newest one, if there is one.
    pub fn renew(&mut self) -> Result<(), rcgen::Error> {
        let signing_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = rcgen::CertificateParams::new([NAME.to_owned()])?.self_signed(&signing_key)?;
        let pem = cert.pem() + &signing_key.serialize_pem();
        let digest = oci::Digest::of(cert.der()).to_string();

        self.certificates.truncate(1);
        self.certificates.insert(0, Certificate { pem, digest, created: SystemClock.now() });
        Ok(())
    }
}

/// Returns a random string that only readers of Secrets know.
pub async fn uid(client: &Client) -> kube::Result<Option<String>> {
    Ok(secrets(client).get_opt(NAME).await?.and_then(|secret| secret.metadata.uid))
}

fn secrets(client: &Client) -> Api<Secret> {
    Api::namespaced(client.clone(), NAMESPACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_identity_opens_and_renewal_keeps_the_accepted_certificate() {
        let stored = r#"{"name": "shop-1", "tokenId": "abcdef", "cas": "CA", "certificates": [
            {"pem": "B", "digest": "sha256:b", "created": "2001-01-01T00:00:00Z"},
            {"pem": "A", "digest": "sha256:a", "created": "2000-01-01T00:00:00Z"}]}"#;
        let mut identity: Identity = serde_json::from_str(stored).unwrap();
        assert_eq!((identity.name.as_deref(), identity.token_id.as_str()), (Some("shop-1"), "abcdef"));
        assert!(identity.needs_renewal());

        identity.renew().unwrap();
        assert!(!identity.needs_renewal());
        assert!(identity.certificates.iter().skip(1).map(|it| it.digest.as_str()).eq(["sha256:b"]));
    }
}
