//! Computes the contents of a ServiceAccount token Secret.

use std::collections::BTreeMap;

use k8s_openapi::{
    ByteString,
    api::core::v1::{Secret, ServiceAccount},
};

/// The Secret type of long-lived ServiceAccount tokens.
pub const TYPE: &str = "kubernetes.io/service-account-token";
/// The annotation that names the ServiceAccount.
pub const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const TOKEN: &str = "token";

/// The action to take on a token Secret.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// The Secret is up to date.
    Keep,
    /// Delete the Secret, because its ServiceAccount does not exist.
    Delete,
    /// Write this Secret. The flag is set if it still needs a token.
    Populate(Box<Secret>, bool),
}

/// Returns the name of a token Secret's ServiceAccount.
pub fn account_of(secret: &Secret) -> Option<&str> {
    let named = secret.metadata.annotations.as_ref().and_then(|all| all.get(ACCOUNT)).map(String::as_str);
    named.filter(|name| !name.is_empty() && secret.type_.as_deref() == Some(TYPE))
}

/// Returns the action for a Secret. `account` is the ServiceAccount that it names, whose UID may differ.
pub fn plan(secret: &Secret, account: Option<&ServiceAccount>, root_ca: &str) -> Step {
    let expected_uid =
        secret.metadata.annotations.as_ref().and_then(|all| all.get(ACCOUNT_UID)).filter(|uid| !uid.is_empty());
    let account = account.filter(|account| expected_uid.is_none_or(|uid| Some(uid) == account.metadata.uid.as_ref()));
    let Some(account) = account else { return Step::Delete };
    let bytes = |text: &str| ByteString(text.as_bytes().to_vec());
    let mut populated = secret.clone();
    let data: &mut BTreeMap<String, ByteString> = populated.data.get_or_insert_default();
    let empty = |data: &BTreeMap<String, ByteString>, key: &str| data.get(key).is_none_or(|value| value.0.is_empty());
    let no_token = empty(data, TOKEN);
    data.insert("ca.crt".to_owned(), bytes(root_ca));
    if empty(data, "namespace") {
        data.insert("namespace".to_owned(), bytes(secret.metadata.namespace.as_deref().unwrap_or_default()));
    }
    if let Some(uid) = &account.metadata.uid {
        populated.metadata.annotations.get_or_insert_default().insert(ACCOUNT_UID.to_owned(), uid.clone());
    }
    if no_token || populated != *secret { Step::Populate(Box::new(populated), no_token) } else { Step::Keep }
}

/// Returns the Secret with `token` added.
pub fn with_token(mut secret: Secret, token: String) -> Secret {
    secret.data.get_or_insert_default().insert(TOKEN.to_owned(), ByteString(token.into_bytes()));
    secret
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secret_is_populated_once_and_deleted_with_its_account() {
        let secret: Secret = serde_json::from_value(
            json!({"metadata": {"name": "s", "namespace": "n", "annotations": {ACCOUNT: "a"}}, "type": TYPE}),
        )
        .expect("a secret");
        let account = |uid: &str| -> ServiceAccount {
            serde_json::from_value(json!({"metadata": {"name": "a", "uid": uid}})).expect("an account")
        };
        assert_eq!(account_of(&secret), Some("a"));

        let Step::Populate(populated, true) = plan(&secret, Some(&account("1")), "PEM") else {
            panic!("expected a token request")
        };
        let populated = with_token(*populated, "t".to_owned());
        let data = populated.data.as_ref().expect("data");
        assert_eq!(
            data.iter().map(|(key, value)| (key.as_str(), value.0.as_slice())).collect::<Vec<_>>(),
            [("ca.crt", b"PEM".as_slice()), ("namespace", b"n"), ("token", b"t")]
        );

        assert_eq!(plan(&populated, Some(&account("1")), "PEM"), Step::Keep);
        assert_eq!(plan(&populated, Some(&account("2")), "PEM"), Step::Delete, "the account was re-created");
        assert_eq!(plan(&secret, None, "PEM"), Step::Delete);
    }
}
