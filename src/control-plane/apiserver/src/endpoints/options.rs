//! Parses and validates the options of each verb, from the query string and, for deletes, the body.

use apimachinery::status::Status;
use http::Uri;
use serde_json::Value;

use crate::{fail, query::Query};

type Cause = (String, String, String);

fn cause(field: &str, reason: &str, message: impl Into<String>) -> Cause {
    (field.to_owned(), reason.to_owned(), message.into())
}

fn check(kind: &str, causes: &[Cause]) -> Result<(), Box<Status>> {
    if causes.is_empty() { Ok(()) } else { Err(fail::invalid("meta.k8s.io", kind, "", causes).into()) }
}

/// The `fieldValidation` option: how unknown and duplicate fields are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FieldValidation {
    /// Drop them silently.
    Ignore,
    /// Drop them with a warning.
    #[default]
    Warn,
    /// Reject the request.
    Strict,
}

/// Options of `create`, `update` and `patch`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Process the request without persisting it.
    pub dry_run: bool,
    /// Manager name to record in `managedFields`.
    pub field_manager: Option<String>,
    /// Handling of unknown and duplicate fields.
    pub field_validation: FieldValidation,
    /// Whether server-side apply takes ownership of conflicting fields.
    pub force: bool,
    /// Whether this is a server-side apply, which has already computed `managedFields`.
    pub is_apply: bool,
}

impl WriteOptions {
    /// Parses the query. `kind` names the options in errors: `CreateOptions`, `UpdateOptions` or `PatchOptions`.
    ///
    /// # Errors
    /// Returns 422 for an invalid option.
    pub fn parse(uri: &Uri, kind: &str) -> Result<Self, Box<Status>> {
        let query = Query::from_uri(uri);
        let mut causes = dry_run_causes(&query.all("dryRun"));
        let field_manager = query.text("fieldManager").map(str::to_owned);
        if let Some(manager) = &field_manager {
            if manager.chars().count() > 128 {
                causes.push(cause("fieldManager", "FieldValueTooLong", "Too long: may not be more than 128 bytes"));
            } else if manager.chars().any(char::is_control) {
                let message = format!("Invalid value: {manager:?}: should only contain printable characters");
                causes.push(cause("fieldManager", "FieldValueInvalid", message));
            }
        }

        let field_validation = match query.text("fieldValidation") {
            None | Some("Warn") => FieldValidation::Warn,
            Some("Ignore") => FieldValidation::Ignore,
            Some("Strict") => FieldValidation::Strict,
            Some(other) => {
                let message =
                    format!("Unsupported value: {other:?}: supported values: \"\", \"Ignore\", \"Strict\", \"Warn\"");
                causes.push(cause("fieldValidation", "FieldValueNotSupported", message));
                FieldValidation::Warn
            }
        };

        check(kind, &causes)?;
        Ok(Self {
            dry_run: !query.all("dryRun").is_empty(),
            field_manager,
            field_validation,
            force: query.flag("force"),
            is_apply: false,
        })
    }
}

fn dry_run_causes(values: &[&str]) -> Vec<Cause> {
    if values.iter().all(|value| *value == "All") {
        return Vec::new();
    }
    let listed = serde_json::to_string(values).expect("strings serialize to JSON");
    let message = format!("Unsupported value: {listed}: supported values: \"All\"");
    vec![cause("dryRun", "FieldValueNotSupported", message)]
}

/// The `resourceVersionMatch` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Match {
    /// Exactly the given revision.
    Exact,
    /// The given revision or any later one.
    NotOlderThan,
}

/// Options of `list`, `watch` and `deletecollection`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// Unparsed label selector; empty matches everything.
    pub label_selector: String,
    /// Unparsed field selector; empty matches everything.
    pub field_selector: String,
    /// The requested revision; `None` for the most recent.
    pub resource_version: Option<String>,
    /// How `resource_version` is interpreted.
    pub resource_version_match: Option<Match>,
    /// Page size; 0 for unlimited.
    pub limit: usize,
    /// Token from the previous page; empty for the first.
    pub continue_token: String,
    /// Duration of a watch.
    pub timeout_seconds: Option<u64>,
    /// Whether a watch may send bookmarks.
    pub allow_watch_bookmarks: bool,
    /// Whether a watch starts with `ADDED` events for the existing objects.
    pub send_initial_events: Option<bool>,
}

impl ListOptions {
    /// Parses the query of a list or, if `watch`, of a watch.
    ///
    /// # Errors
    /// Returns 400 for a malformed number, and 422 for conflicting options.
    pub fn parse(uri: &Uri, watch: bool) -> Result<Self, Box<Status>> {
        let query = Query::from_uri(uri);
        let integer = |name: &str| query.integer(name).map_err(|msg| Box::new(Status::bad_request(msg)));
        let limit = integer("limit")?.unwrap_or(0);
        let timeout_seconds = integer("timeoutSeconds")?.and_then(|seconds| u64::try_from(seconds).ok());
        let timeout_seconds = timeout_seconds.map(|seconds| seconds.min(u32::MAX.into()));
        let mut causes = Vec::new();
        let resource_version = query.text("resourceVersion").map(str::to_owned);
        let forbid = |field: &str, msg: String| cause(field, "FieldValueForbidden", format!("Forbidden: {msg}"));
        let send_initial_events = query.get("sendInitialEvents").map(|_| query.flag("sendInitialEvents"));
        let match_option = query.text("resourceVersionMatch");
        let field = "resourceVersionMatch";
        if watch {
            match (match_option, send_initial_events) {
                (Some(_), None) => {
                    causes.push(forbid(
                        field,
                        "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided".into(),
                    ));
                }
                (match_option, Some(_)) if match_option != Some("NotOlderThan") => {
                    causes.push(forbid(
                        field,
                        "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan".into(),
                    ));
                }
                _ => {}
            }
        } else {
            if send_initial_events.is_some() {
                causes.push(forbid("sendInitialEvents", "sendInitialEvents is forbidden for list".into()));
            }

            if let Some(match_option) = match_option {
                if resource_version.is_none() {
                    causes.push(forbid(
                        field,
                        "resourceVersionMatch is forbidden unless resourceVersion is provided".into(),
                    ));
                }

                if query.text("continue").is_some() {
                    causes.push(forbid(field, "resourceVersionMatch is forbidden when continue is provided".into()));
                }

                if !matches!(match_option, "Exact" | "NotOlderThan") {
                    let message =
                        format!("Unsupported value: {match_option:?}: supported values: \"Exact\", \"NotOlderThan\"");
                    causes.push(cause(field, "FieldValueNotSupported", message));
                }

                if match_option == "Exact" && resource_version.as_deref() == Some("0") {
                    causes.push(forbid(
                        field,
                        "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"".into(),
                    ));
                }
            }
        }

        check("ListOptions", &causes)?;
        Ok(Self {
            label_selector: query.get("labelSelector").unwrap_or_default().to_owned(),
            field_selector: query.get("fieldSelector").unwrap_or_default().to_owned(),
            resource_version,
            resource_version_match: match match_option {
                Some("Exact") => Some(Match::Exact),
                Some("NotOlderThan") => Some(Match::NotOlderThan),
                _ => None,
            },
            limit: usize::try_from(limit).unwrap_or(0),
            continue_token: query.get("continue").unwrap_or_default().to_owned(),
            timeout_seconds,
            allow_watch_bookmarks: query.flag("allowWatchBookmarks"),
            send_initial_events,
        })
    }
}

/// The `propagationPolicy` option: what the garbage collector does with dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// Keep the dependents.
    Orphan,
    /// Delete the dependents after the owner.
    Background,
    /// Delete the dependents before the owner.
    Foreground,
}

/// Options of `delete` and `deletecollection`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Overrides the object's own grace period.
    pub grace_period_seconds: Option<i64>,
    /// `propagationPolicy`; `None` uses the resource's default.
    pub propagation: Option<Propagation>,
    /// Deprecated predecessor of `propagationPolicy`.
    pub orphan_dependents: Option<bool>,
    /// Precondition: the object must have this UID.
    pub uid: Option<String>,
    /// Precondition: the object must have this `resourceVersion`.
    pub resource_version: Option<String>,
    /// Process the request without persisting it.
    pub dry_run: bool,
}

impl DeleteOptions {
    /// Parses the body if it is not empty, and otherwise the query.
    ///
    /// # Errors
    /// Returns 400 for a malformed number, and 422 for invalid options.
    pub fn parse(uri: &Uri, body: Option<&Value>) -> Result<Self, Box<Status>> {
        let query = Query::from_uri(uri);
        let mut options = Self::default();
        let mut causes = Vec::new();
        let mut propagation: Option<String> = None;
        let mut dry_run: Vec<String> = Vec::new();
        if let Some(body) = body.filter(|body| body.as_object().is_some_and(|fields| !fields.is_empty())) {
            options.grace_period_seconds = body.get("gracePeriodSeconds").and_then(Value::as_i64);
            options.orphan_dependents = body.get("orphanDependents").and_then(Value::as_bool);
            let text = |pointer: &str| body.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
            propagation = text("/propagationPolicy");
            options.uid = text("/preconditions/uid");
            options.resource_version = text("/preconditions/resourceVersion");
            if let Some(values) = body.get("dryRun").and_then(Value::as_array) {
                dry_run = values.iter().filter_map(|value| value.as_str().map(str::to_owned)).collect();
            }
        } else {
            options.grace_period_seconds =
                query.integer("gracePeriodSeconds").map_err(|msg| Box::new(Status::bad_request(msg)))?;
            options.orphan_dependents = query.get("orphanDependents").map(|_| query.flag("orphanDependents"));
            propagation = query.text("propagationPolicy").map(str::to_owned).or(propagation);
            dry_run.extend(query.all("dryRun").into_iter().map(str::to_owned));
        }

        if options.orphan_dependents.is_some() && propagation.is_some() {
            let message = format!(
                "Invalid value: {:?}: orphanDependents and deletionPropagation cannot be both set",
                propagation.as_deref().unwrap_or_default()
            );
            causes.push(cause("propagationPolicy", "FieldValueInvalid", message));
        }

        options.propagation = match propagation.as_deref() {
            None => None,
            Some("Orphan") => Some(Propagation::Orphan),
            Some("Background") => Some(Propagation::Background),
            Some("Foreground") => Some(Propagation::Foreground),
            Some(other) => {
                let message = format!(
                    "Unsupported value: {other:?}: supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\""
                );
                causes.push(cause("propagationPolicy", "FieldValueNotSupported", message));
                None
            }
        };

        causes.extend(dry_run_causes(&dry_run.iter().map(String::as_str).collect::<Vec<_>>()));
        check("DeleteOptions", &causes)?;
        options.dry_run = !dry_run.is_empty();
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn message(status: &Status) -> String {
        serde_json::to_value(status).unwrap()["message"].as_str().unwrap().to_owned()
    }

    #[test]
    fn invalid_options_get_upstream_messages() {
        let error = WriteOptions::parse(&"/x?dryRun=Some".parse().unwrap(), "PatchOptions").unwrap_err();
        assert_eq!(
            message(&error),
            "PatchOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: [\"Some\"]: supported values: \"All\""
        );
        let error = ListOptions::parse(&"/x?resourceVersionMatch=Exact".parse().unwrap(), false).unwrap_err();
        assert!(message(&error).ends_with("resourceVersionMatch is forbidden unless resourceVersion is provided"));
        let error = ListOptions::parse(&"/x?sendInitialEvents=true".parse().unwrap(), true).unwrap_err();
        assert!(message(&error).ends_with("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"));
        let error = ListOptions::parse(&"/x?limit=abc".parse().unwrap(), false).unwrap_err();
        assert_eq!(message(&error), "strconv.ParseInt: parsing \"abc\": invalid syntax");
    }

    #[test]
    fn delete_body_overrides_query() {
        let uri: Uri = "/x?gracePeriodSeconds=5".parse().unwrap();
        assert_eq!(DeleteOptions::parse(&uri, None).unwrap().grace_period_seconds, Some(5));
        let body = json!({"gracePeriodSeconds": 0, "propagationPolicy": "Foreground", "preconditions": {"uid": "u"}});
        let options = DeleteOptions::parse(&uri, Some(&body)).unwrap();
        assert_eq!(options.grace_period_seconds, Some(0));
        assert_eq!(options.propagation, Some(Propagation::Foreground));
        assert_eq!(options.uid.as_deref(), Some("u"));
        let error = DeleteOptions::parse(&uri, Some(&json!({"propagationPolicy": "Nope"}))).unwrap_err();
        let expected = r#"Unsupported value: "Nope": supported values: "Foreground", "Background", "Orphan", "nil""#;
        assert!(message(&error).ends_with(expected), "{}", message(&error));
    }

    #[test]
    fn negative_limit_means_unlimited() {
        assert_eq!(ListOptions::parse(&"/x?limit=-1".parse().unwrap(), false).unwrap().limit, 0);
    }
}
