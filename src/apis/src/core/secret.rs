//! Defaulting and validation for Secret.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta, names,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::config_map::{IMMUTABLE_DETAIL, SIZE_MAX, decoded, decoded_len};
use crate::{
    checks,
    json::{self, default_string, object_at, remove_field},
    kind::Kind,
    metadata,
};

const SERVICE_ACCOUNT_ANNOTATION: &str = "kubernetes.io/service-account.name";

pub(crate) struct Secret;

impl Kind for Secret {
    fn defaults(&self, _version: &str, object: &mut Value) {
        default_string(object, "type", "Opaque");
        merge_string_data(object);
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        checks::immutable_string(errors, &Path::new("type"), new, old, "type");
        if json::flag(old, "immutable") {
            if !json::flag(new, "immutable") {
                errors.push(FieldError::forbidden(&Path::new("immutable"), IMMUTABLE_DETAIL));
            }
            if !json::entries(new, "data").eq(json::entries(old, "data")) {
                errors.push(FieldError::forbidden(&Path::new("data"), IMMUTABLE_DETAIL));
            }
        }
        metadata::validate(&|name| self.check_name(name), new, errors);
        validate(new, errors);
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        if json::text(object, "type") == "kubernetes.io/tls" {
            let data = json::field(object, "data");
            let has_block = |name: &str, label: &str| {
                let text = decoded(json::field(data, name));
                String::from_utf8_lossy(&text)
                    .lines()
                    .any(|line| line.starts_with("-----BEGIN ") && line.contains(label))
            };

            if !has_block("tls.crt", "CERTIFICATE") {
                warnings.push("tls: failed to find any PEM data in certificate input".into());
            } else if !has_block("tls.key", "PRIVATE KEY") {
                warnings.push("tls: failed to find any PEM data in key input".into());
            }
        }
    }
}

/// Moves `stringData` into `data`, base64-encoded.
fn merge_string_data(object: &mut Value) {
    let string_data = object.get_mut("stringData").map(Value::take);
    remove_field(object, "stringData");
    if let Some(Value::Object(string_data)) = string_data
        && let Some(data) = object_at(object, "data").and_then(Value::as_object_mut)
    {
        data.extend(
            string_data.into_iter().map(|(key, text)| (key, STANDARD.encode(text.as_str().unwrap_or_default()).into())),
        );
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("data");
    let mut size = 0;
    for (key, value) in json::entries(object, "data") {
        checks::invalid(errors, &path.key(key), key.as_str(), names::is_config_map_key(key));
        size += decoded_len(value);
    }

    if size > SIZE_MAX {
        errors.push(FieldError::too_long(&path, SIZE_MAX));
    }

    let data = json::field(object, "data");
    let mut require = |name: &str, is_present: bool| {
        if !is_present {
            errors.push(FieldError::required(&path.key(name), ""));
        }
    };

    let has = |name: &str| data.get(name).is_some();
    match json::text(object, "type") {
        "kubernetes.io/service-account-token"
            if meta::annotation(object, SERVICE_ACCOUNT_ANNOTATION).is_none_or(str::is_empty) =>
        {
            errors.push(FieldError::required(
                &Path::new("metadata").child("annotations").key(SERVICE_ACCOUNT_ANNOTATION),
                "",
            ));
        }
        "kubernetes.io/dockercfg" => check_docker_config(errors, &path.key(".dockercfg"), data.get(".dockercfg")),
        "kubernetes.io/dockerconfigjson" => {
            check_docker_config(errors, &path.key(".dockerconfigjson"), data.get(".dockerconfigjson"));
        }
        "kubernetes.io/basic-auth" => {
            let has_either = has("username") || has("password");
            require("username", has_either);
            require("password", has_either);
        }
        "kubernetes.io/ssh-auth" => {
            require("ssh-privatekey", data.get("ssh-privatekey").is_some_and(|key| decoded_len(key) > 0));
        }
        "kubernetes.io/tls" => {
            require("tls.crt", has("tls.crt"));
            require("tls.key", has("tls.key"));
        }
        _ => {}
    }
}

fn check_docker_config(errors: &mut ErrorList, path: &Path, value: Option<&Value>) {
    const REDACTED: &str = "<secret contents redacted>";
    let Some(value) = value else {
        errors.push(FieldError::required(path, ""));
        return;
    };

    let json_type = match serde_json::from_slice(&decoded(value)) {
        Ok(Value::Object(_) | Value::Null) => return,
        Ok(Value::Array(_)) => "array",
        Ok(Value::String(_)) => "string",
        Ok(Value::Number(_)) => "number",
        Ok(Value::Bool(_)) => "bool",
        Err(error) => {
            let detail = if error.is_eof() { "unexpected end of JSON input".to_owned() } else { error.to_string() };
            errors.push(FieldError::invalid(path, REDACTED, detail));
            return;
        }
    };
    let detail = format!("json: cannot unmarshal {json_type} into Go value of type map[string]interface {{}}");
    errors.push(FieldError::invalid(path, REDACTED, detail));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn string_data_is_encoded_into_data() {
        let mut object = json!({"metadata": {}, "stringData": {"k": "v"}});
        crate::set_defaults("", "v1", "Secret", &mut object);
        assert_eq!(object, json!({"metadata": {}, "type": "Opaque", "data": {"k": "dg=="}}));
    }

    #[test]
    fn secret_type_requires_its_keys() {
        let cases: &[(&str, Value, &[&str])] = &[
            ("Opaque", json!({}), &[]),
            ("kubernetes.io/tls", json!({"tls.key": ""}), &["data[tls.crt]: Required value"]),
            (
                "kubernetes.io/basic-auth",
                json!({}),
                &["data[username]: Required value", "data[password]: Required value"],
            ),
            ("kubernetes.io/basic-auth", json!({"password": "dg=="}), &[]),
            ("kubernetes.io/ssh-auth", json!({"ssh-privatekey": ""}), &["data[ssh-privatekey]: Required value"]),
            (
                "kubernetes.io/dockerconfigjson",
                json!({".dockerconfigjson": ""}),
                &[
                    "data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\": unexpected end of JSON input",
                ],
            ),
            ("kubernetes.io/dockercfg", json!({".dockercfg": "e30="}), &[]),
            (
                "kubernetes.io/service-account-token",
                json!({}),
                &["metadata.annotations[kubernetes.io/service-account.name]: Required value"],
            ),
            ("Opaque", json!({"a b": ""}), &["data[a b]: Invalid value"]),
        ];

        for (kind, data, expected) in cases {
            let object = json!({"metadata": {"name": "s"}, "type": kind, "data": data});
            let errors = crate::validate_create("", "Secret", &object);
            assert_eq!(errors.len(), expected.len(), "{kind}: {errors}");
            for (error, expected) in errors.iter().zip(*expected) {
                assert!(error.to_string().starts_with(expected), "{kind}: {error}");
            }
        }
    }
}
