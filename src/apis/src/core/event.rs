//! Defaulting and validation for Event, which is lenient in the core group and strict in `events.k8s.io`. Both groups
//! serve the same objects, and errors use the core group's field names.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta, names,
};
use serde_json::{Value, json};

use crate::{
    checks,
    golang::{Shape, Struct},
    json::{default, field, has, int, text},
    kind::Kind,
    metadata,
};

const FIELD_LENGTH_MAX: usize = 128;
const NOTE_MAX: usize = 1024;

/// The strategy for core Events.
pub(crate) static CORE: Event = Event { strict: false };
/// The strategy for `events.k8s.io` Events.
pub(crate) static EVENTS: Event = Event { strict: true };

pub(crate) struct Event {
    /// Whether this is the `events.k8s.io` representation.
    strict: bool,
}

static SOURCE: Struct = Struct(&[("Component", "component", Shape::Str), ("Host", "host", Shape::Str)]);

/// The Go layout of `ObjectReference`.
pub(crate) static REFERENCE: Struct = Struct(&[
    ("Kind", "kind", Shape::Str),
    ("Namespace", "namespace", Shape::Str),
    ("Name", "name", Shape::Str),
    ("UID", "uid", Shape::Str),
    ("APIVersion", "apiVersion", Shape::Str),
    ("ResourceVersion", "resourceVersion", Shape::Str),
    ("FieldPath", "fieldPath", Shape::Str),
]);

impl Event {
    /// Maps a core group field name to its JSON name in this representation.
    fn json_name(&self, name: &'static str) -> &'static str {
        if !self.strict {
            return name;
        }

        match name {
            "involvedObject" => "regarding",
            "message" => "note",
            "source" => "deprecatedSource",
            "firstTimestamp" => "deprecatedFirstTimestamp",
            "lastTimestamp" => "deprecatedLastTimestamp",
            "count" => "deprecatedCount",
            "reportingComponent" => "reportingController",
            other => other,
        }
    }

    fn validate(&self, event: &Value, errors: &mut ErrorList) {
        let get = |name| field(event, self.json_name(name));
        let namespace = meta::namespace(event);
        let involved_namespace = text(get("involvedObject"), "namespace");
        let has_event_time = has(event, "eventTime");
        let allowed = match (involved_namespace, has_event_time) {
            ("", false) => matches!(namespace, "" | "default"),
            ("", true) => matches!(namespace, "" | "default" | "kube-system"),
            (_, true) => true,
            (involved_namespace, false) => involved_namespace == namespace,
        };
        if !allowed {
            let path = Path::new("involvedObject").child("namespace");
            errors.push(FieldError::invalid(&path, involved_namespace, "does not match event.namespace"));
        }

        if has_event_time {
            self.validate_with_event_time(event, errors);
        }

        let problems = if namespace.is_empty() { Vec::new() } else { names::is_dns1123_subdomain(namespace) };
        checks::invalid(errors, &Path::new("namespace"), namespace, problems);
    }

    /// An Event with `eventTime` also needs a reporting controller and instance, an action and a reason.
    fn validate_with_event_time(&self, event: &Value, errors: &mut ErrorList) {
        let value = |name| text(event, self.json_name(name));
        let reporter = Path::new(self.json_name("reportingComponent"));
        let controller = value("reportingComponent");
        if checks::required(errors, &reporter, controller) {
            checks::label_name(errors, &reporter, controller);
        }

        for name in ["reportingInstance", "action", "reason"] {
            let path = Path::new(name);
            if checks::required(errors, &path, value(name)) && value(name).len() > FIELD_LENGTH_MAX {
                errors.push(FieldError::invalid(&path, "", format!("can have at most {FIELD_LENGTH_MAX} characters")));
            }
        }

        if value("message").len() > NOTE_MAX {
            let detail = format!("can have at most {NOTE_MAX} characters");
            errors.push(FieldError::invalid(&Path::new("message"), "", detail));
        }
    }

    fn validate_strictly(&self, event: &Value, errors: &mut ErrorList) {
        let get = |name| field(event, self.json_name(name));
        validate_series(event, errors);
        if !has(event, "eventTime") {
            errors.push(FieldError::required(&Path::new("eventTime"), ""));
        }

        let kind = text(event, "type");
        if !matches!(kind, "Normal" | "Warning") {
            errors.push(FieldError::invalid(&Path::new("type"), "", format!("has invalid value: {kind}")));
        }

        let mut require_unset = |name: &str, is_set: bool| {
            if is_set {
                errors.push(FieldError::invalid(&Path::new(name), "", "needs to be unset"));
            }
        };
        require_unset("firstTimestamp", !get("firstTimestamp").is_null());
        require_unset("lastTimestamp", !get("lastTimestamp").is_null());
        require_unset("count", int(event, self.json_name("count")).unwrap_or_default() != 0);
        let source = get("source");
        require_unset("source", !text(source, "component").is_empty() || !text(source, "host").is_empty());
    }

    fn validate_immutable_fields(&self, new: &Value, old: &Value, errors: &mut ErrorList) {
        self.check_immutable_struct(new, old, "involvedObject", |value| REFERENCE.render(value), errors);
        self.check_immutable_strings(new, old, &["reason", "message"], errors);
        self.check_immutable_struct(new, old, "source", |value| SOURCE.render(value), errors);
        for name in ["firstTimestamp", "lastTimestamp", "count"] {
            checks::immutable(errors, &Path::new(name), new, old, self.json_name(name));
        }
        self.check_immutable_strings(new, old, &["reason", "type"], errors);
        checks::immutable(errors, &Path::new("eventTime"), new, old, "eventTime");
        self.check_immutable_strings(new, old, &["action"], errors);
        self.check_immutable_struct(new, old, "related", |value| REFERENCE.render_pointer(value), errors);
        self.check_immutable_strings(new, old, &["reportingComponent", "reportingInstance"], errors);
    }

    /// Rejects a change to a struct field, comparing the rendered Go values.
    fn check_immutable_struct(
        &self,
        new: &Value,
        old: &Value,
        name: &'static str,
        render: impl Fn(&Value) -> String,
        errors: &mut ErrorList,
    ) {
        let (new_value, old_value) =
            (render(field(new, self.json_name(name))), render(field(old, self.json_name(name))));
        if new_value != old_value {
            errors.push(checks::rendered_error(ErrorKind::Invalid, &Path::new(name), &new_value, checks::IMMUTABLE));
        }
    }

    fn check_immutable_strings(&self, new: &Value, old: &Value, names: &[&'static str], errors: &mut ErrorList) {
        for name in names {
            let path = Path::new(if *name == "reportingComponent" { "reportingController" } else { name });
            checks::immutable_string(errors, &path, new, old, self.json_name(name));
        }
    }
}

fn validate_series(event: &Value, errors: &mut ErrorList) {
    if has(event, "series") {
        let (path, series) = (Path::new("series"), field(event, "series"));
        if int(series, "count").unwrap_or_default() < 2 {
            errors.push(FieldError::invalid(&path.child("count"), "", "should be at least 2"));
        }
        if !has(series, "lastObservedTime") {
            errors.push(FieldError::required(&path.child("lastObservedTime"), ""));
        }
    }
}

impl Kind for Event {
    fn check_name(&self, name: &str) -> Vec<String> {
        // A core Event is named after its object, such as the ClusterRole `system:node`.
        if self.strict { names::is_dns1123_subdomain(name) } else { names::is_path_segment_name(name) }
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        if self.strict {
            return;
        }
        for name in ["firstTimestamp", "lastTimestamp", "eventTime"] {
            default(object, name, Value::Null);
        }
        default(object, "source", json!({}));
        default(object, "reportingComponent", "");
        default(object, "reportingInstance", "");
    }

    fn validate_metadata_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if self.strict {
            metadata::validate_change(new, old, errors);
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        self.validate(object, errors);
        if self.strict {
            self.validate_strictly(object, errors);
        }
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if !self.strict {
            self.validate(new, errors);
            return;
        }
        if field(new, "series") != field(old, "series") {
            validate_series(new, errors);
        }
        self.validate_immutable_fields(new, old, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_for(group: &str, object: &Value) -> Vec<String> {
        let errors = crate::validate_create(group, "Event", object);
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn core_event_must_be_in_involved_object_namespace() {
        let mut event = json!({"metadata": {"name": "e", "namespace": "n"}, "involvedObject": {"namespace": "n"}});
        assert!(errors_for("", &event).is_empty());
        event["involvedObject"] = json!({});
        assert_eq!(errors_for("", &event), ["involvedObject.namespace: Invalid value"]);
        event["metadata"]["namespace"] = "default".into();
        assert!(errors_for("", &event).is_empty());
    }

    #[test]
    fn events_api_requires_all_fields_and_is_immutable() {
        let mut event = json!({
            "metadata": {"name": "e", "namespace": "n"}, "regarding": {"namespace": "n"}, "eventTime": "2024-01-01T00:00:00.000000Z",
            "reportingController": "c", "reportingInstance": "i", "action": "A", "reason": "R", "type": "Normal",
        });
        assert!(errors_for("events.k8s.io", &event).is_empty());

        let old = event.clone();
        event["deprecatedCount"] = 1.into();
        event["type"] = "x".into();
        event["reason"] = "".into();
        assert_eq!(
            errors_for("events.k8s.io", &event),
            ["reason: Required value", "type: Invalid value", "count: Invalid value"]
        );

        event["metadata"]["resourceVersion"] = "1".into();
        assert!(crate::validate_update("events.k8s.io", "Event", None, &event, &old).len() >= 4);
    }
}
