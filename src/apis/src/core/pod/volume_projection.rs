//! Validation of projected volumes.

use std::collections::HashSet;

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use super::{
    spec::Options,
    volume::{check_downward_file, check_key_to_path, check_local_path, check_mode},
};
use crate::{
    checks,
    json::{int, list, non_null, text},
};

const CONFLICT: &str = "conflicting duplicate paths";

/// Validates a projected volume, whose file paths must be unique across sources.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    check_mode(errors, &path.child("defaultMode"), int(source, "defaultMode"));
    let mut seen = HashSet::new();
    for (index, source) in list(source, "sources").iter().enumerate() {
        let source_path = path.child("sources").index(index);
        let mut count = 0;
        for name in ["secret", "configMap"] {
            let Some(object) = non_null(source, name) else { continue };
            count += 1;
            let source_path = source_path.child(name);
            let object_name = text(object, "name");
            checks::required(errors, &source_path.child("name"), object_name);

            for (index, item) in list(object, "items").iter().enumerate() {
                check_key_to_path(errors, &source_path.child("items").index(index), item);
                let file = text(item, "path");
                if !file.is_empty() && !seen.insert(file) {
                    errors.push(FieldError::invalid(path, object_name, CONFLICT));
                }
            }
        }

        if let Some(downward) = non_null(source, "downwardAPI") {
            count += 1;
            let source_path = source_path.child("downwardAPI");
            for file in list(downward, "items") {
                check_downward_file(errors, &source_path, file);
                let file = text(file, "path");
                if !file.is_empty() && !seen.insert(file) {
                    errors.push(FieldError::invalid(path, file, CONFLICT));
                }
            }
        }

        if let Some(token) = non_null(source, "serviceAccountToken") {
            count += 1;
            check_token(errors, path, &source_path.child("serviceAccountToken"), token);
        }
        if count > 1 {
            errors.push(FieldError::forbidden(&source_path, "may not specify more than 1 volume type per source"));
        }
    }
}

/// Validates a `serviceAccountToken` source. Errors in its `path` field are reported at the volume's path, as in
/// Kubernetes.
fn check_token(errors: &mut ErrorList, path: &Path, source_path: &Path, token: &Value) {
    let seconds = int(token, "expirationSeconds").unwrap_or_default();
    let detail = match seconds {
        ..600 => Some("may not specify a duration less than 10 minutes"),
        0x1_0000_0001.. => Some("may not specify a duration larger than 2^32 seconds"),
        _ => None,
    };
    errors.extend(detail.map(|detail| FieldError::invalid(&source_path.child("expirationSeconds"), seconds, detail)));
    let file = text(token, "path");
    if checks::required(errors, &path.child("path"), file) {
        check_local_path(errors, &path.child("path"), file);
    }
}
