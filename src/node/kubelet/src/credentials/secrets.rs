//! Decodes a Pod's `imagePullSecrets`, as tolerantly as Go's JSON decoder.

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use cri::v1;
use image_reference::Reference;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kubelet_base::{objects::PodObjects, pod::PodExt};
use serde_json::{Map, Value};

use super::{Credential, keyring::Keyring};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// An invalid pull secret. Pod events show the message, so it never quotes the Secret.
#[derive(Debug, thiserror::Error)]
enum SecretError {
    #[error("its type is not kubernetes.io/dockerconfigjson")]
    Type,
    #[error("{key} is not JSON")]
    NotJson { key: &'static str },
    #[error("{key} lists no registry")]
    NoRegistry { key: &'static str },
    #[error("{field} is not a string")]
    NotString { field: &'static str },
    #[error("auth is not the base64 form of user:password")]
    Auth,
}

/// The pull secrets of a Pod.
#[derive(Default)]
pub struct PullSecrets {
    keyring: Keyring,
    /// The names of the Secrets that are missing or, with the cause, invalid. They do not prevent a pull.
    pub unusable: Vec<String>,
}

impl PullSecrets {
    /// Decodes the Secrets that `pod` refers to.
    pub fn of(pod: &Pod, objects: &PodObjects) -> Self {
        let mut secrets = Self::default();
        let references = pod.pod_spec().and_then(|spec| spec.image_pull_secrets.as_ref()).into_iter().flatten();
        for name in references.map(|reference| &reference.name).filter(|name| !name.is_empty()) {
            match objects.secret(name, true) {
                Ok(Some(secret)) => secrets.add(name, secret),
                _ => secrets.unusable.push(name.clone()),
            }
        }
        secrets
    }

    /// Returns the credentials to try for `image`, in order.
    pub fn lookup(&self, image: &Reference) -> Vec<Credential> {
        self.keyring.lookup(image)
    }

    fn add(&mut self, name: &str, secret: &Secret) {
        let entries = match docker_config(secret) {
            Ok(entries) => entries,
            Err(problem) => return self.unusable.push(format!("{name}: {problem}")),
        };

        let owner_uid = Some(secret.metadata.uid.clone().unwrap_or_default());
        for (key, entry) in entries {
            match auth_config(&entry) {
                Ok(auth) => self.keyring.add(&key, Credential { auth, owner_uid: owner_uid.clone() }),
                Err(problem) => self.unusable.push(format!("{name}: {problem}")),
            }
        }
    }
}

/// Returns the entries of a Secret by registry.
fn docker_config(secret: &Secret) -> Result<Map<String, Value>, SecretError> {
    let (key, is_wrapped) = match secret.type_.as_deref() {
        Some("kubernetes.io/dockerconfigjson") => (".dockerconfigjson", true),
        Some("kubernetes.io/dockercfg") => (".dockercfg", false),
        _ => return Err(SecretError::Type),
    };
    let bytes = secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[][..], |bytes| &bytes.0);
    let config: Value = serde_json::from_slice(bytes).map_err(|_| SecretError::NotJson { key })?;

    let entries = if is_wrapped { field(&config, "auths") } else { &config };
    entries.as_object().cloned().ok_or(SecretError::NoRegistry { key })
}

fn auth_config(entry: &Value) -> Result<v1::AuthConfig, SecretError> {
    let text = |name: &'static str| match field(entry, name) {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text.clone()),
        _ => Err(SecretError::NotString { field: name }),
    };

    let (username, password) = match text("auth")? {
        auth if auth.is_empty() => (text("username")?, text("password")?),
        auth => decode_auth(&auth).ok_or(SecretError::Auth)?,
    };
    Ok(v1::AuthConfig {
        username,
        password,
        identity_token: text("identitytoken")?,
        registry_token: text("registrytoken")?,
        ..Default::default()
    })
}

/// Looks up a field in any case. A missing field is null.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let fields = object.as_object().into_iter().flatten();
    let mut values = fields.filter(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value);
    values.find(|value| !value.is_null()).unwrap_or(&Value::Null)
}

fn decode_auth(auth: &str) -> Option<(String, String)> {
    // `base64` wraps its output after 76 characters.
    let decoded = BASE64.decode(auth.trim().replace(['\r', '\n'], "")).ok()?;
    let decoded = String::from_utf8_lossy(&decoded);
    decoded.split_once(':').map(|(username, password)| (username.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    /// Returns the `user:password` pairs for `a.test/app`, and the problems.
    fn decode(kind: &str, key: &str, content: &str) -> (Vec<String>, Vec<String>) {
        let data = [(key.to_owned(), ByteString(content.into()))].into();
        let mut secrets = PullSecrets::default();
        secrets.add("s", &Secret { type_: Some(kind.to_owned()), data: Some(data), ..Secret::default() });

        let found = secrets.lookup(&"a.test/app".parse().unwrap());
        let logins = found.iter().map(|Credential { auth, .. }| format!("{}:{}", auth.username, auth.password));
        (logins.collect(), secrets.unusable)
    }

    fn decode_config(content: &str) -> (Vec<String>, Vec<String>) {
        decode("kubernetes.io/dockerconfigjson", ".dockerconfigjson", content)
    }

    #[test]
    fn entries_are_decoded_like_go() {
        let expected = (vec!["u:p:q".to_owned()], Vec::new());
        for entry in [
            r#"{"username": "u", "password": "p:q", "email": "e", "auth": ""}"#,
            r#"{"Username": "u", "PASSWORD": "p:q"}"#,
            r#"{"auth": "dTpwOnE=", "username": null, "password": null}"#,
            r#"{"auth": "dTpw\nOnE", "username": "overridden", "password": "overridden"}"#,
        ] {
            assert_eq!(decode_config(&format!(r#"{{"Auths": {{"a.test": {entry}}}}}"#)), expected, "{entry}");
            assert_eq!(decode("kubernetes.io/dockercfg", ".dockercfg", &format!(r#"{{"a.test": {entry}}}"#)), expected);
        }
    }

    #[test]
    fn invalid_secret_is_reported_without_its_content() {
        let valid = r#"{"auths": {"a.test": {"username": "u"}}}"#;
        for ((logins, problems), expected) in [
            (decode("Opaque", ".dockerconfigjson", valid), "s: its type is not kubernetes.io/dockerconfigjson"),
            (decode_config("secret"), "s: .dockerconfigjson is not JSON"),
            (decode_config(r#"{"a.test": {}}"#), "s: .dockerconfigjson lists no registry"),
            (decode_config(r#"{"auths": {"a.test": {"password": 1234}}}"#), "s: password is not a string"),
        ] {
            assert_eq!((logins, problems), (Vec::new(), vec![expected.to_owned()]));
        }
    }

    #[test]
    fn invalid_entry_does_not_affect_others() {
        let (logins, problems) = decode_config(r#"{"auths": {"a.test": {"auth": "dTpw"}, "b.test": {"auth": "?"}}}"#);
        assert_eq!((logins, problems.len()), (vec!["u:p".to_owned()], 1));
    }
}
