//! Label and field selectors, parsed once per request and evaluated per object.

use apimachinery::{
    selectors::{FieldSelector, LabelSelector},
    status::Status,
};
use serde_json::Value;

use super::{Failure, options::ListOptions};
use crate::{
    cacher::{self, Entry, Index, IndexValue, Scope},
    custom::JsonPath,
    resources::Resource,
};

/// The combined selectors of a list or watch.
#[derive(Debug, Clone)]
pub struct Selection {
    labels: Option<LabelSelector>,
    fields: Vec<FieldRequirement>,
    /// Whether matching depends on object contents that a conversion webhook may change.
    needs_conversion: bool,
}

/// One requirement of a field selector.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FieldRequirement {
    field: String,
    value: String,
    equal: bool,
    /// Path of a CRD's selectable field; `None` for built-in fields.
    path: Option<JsonPath>,
}

impl FieldRequirement {
    fn selects(&self, entry: &Entry) -> bool {
        let is_equal = match &self.path {
            None => entry.field(&self.field) == self.value,
            Some(path) => match path.first(&entry.object()) {
                None | Some(Value::Null) => self.value.is_empty(),
                Some(Value::String(text)) => *text == self.value,
                Some(other) => {
                    let text = other.to_string();
                    text == self.value
                }
            },
        };
        is_equal == self.equal
    }
}

impl Selection {
    /// Parses the label and field selectors of a request for `resource`.
    ///
    /// # Errors
    /// Returns 400 for a malformed selector or an unsupported field.
    pub fn new(resource: &Resource, options: &ListOptions) -> Result<Self, Failure> {
        let labels = if options.label_selector.is_empty() {
            None
        } else {
            let parsed = LabelSelector::parse(&options.label_selector);
            Some(parsed.map_err(|msg| Box::new(Status::bad_request(msg.to_string())))?)
        };

        let fields = if options.field_selector.is_empty() {
            Vec::new()
        } else {
            let parsed = FieldSelector::parse(&options.field_selector);
            let parsed = parsed.map_err(|msg| Box::new(Status::bad_request(msg.to_string())))?;
            requirements(resource, &parsed)?
        };
        let has_webhook = resource.custom.as_ref().is_some_and(|custom| custom.webhook.is_some());
        let depends_on_content = labels.is_some() || fields.iter().any(|requirement| requirement.path.is_some());
        Ok(Self { labels, fields, needs_conversion: has_webhook && depends_on_content })
    }

    /// Returns a selection that matches every object.
    pub fn all() -> Self {
        Self { labels: None, fields: Vec::new(), needs_conversion: false }
    }

    /// Returns whether the request has no selectors.
    pub fn is_all(&self) -> bool {
        self.labels.is_none() && self.fields.is_empty()
    }

    /// Returns whether entries must be converted before [`Self::selects`] is accurate.
    pub fn needs_conversion(&self) -> bool {
        self.needs_conversion
    }

    /// Prefilters an unconverted entry: false only if it cannot match after conversion either.
    pub fn may_match(&self, entry: &Entry) -> bool {
        if self.needs_conversion {
            self.fields.iter().all(|requirement| requirement.path.is_some() || requirement.selects(entry))
        } else {
            self.selects(entry)
        }
    }

    /// Returns whether `entry` matches both selectors.
    pub fn selects(&self, entry: &Entry) -> bool {
        self.labels.as_ref().is_none_or(|labels| labels.matches(&entry.labels))
            && self.fields.iter().all(|requirement| requirement.selects(entry))
    }

    /// Returns the name that the field selector pins, if any.
    pub fn name(&self) -> Option<&str> {
        self.pinned("metadata.name")
    }

    /// Returns the narrowest index value of the watch cache that all selected objects in `scope` have.
    pub fn index(&self, resource: &Resource, scope: &Scope) -> Option<IndexValue> {
        let name = self.name().filter(|_| !resource.namespaced || *scope != Scope::All);
        match (name, self.pinned("spec.nodeName"), scope) {
            (Some(name), ..) => Some((Index::Key, scope.prefix() + name)),
            (_, Some(node), _) => Some((Index::Node, node.to_owned())),
            (.., Scope::Namespace(namespace)) => Some((Index::Namespace, namespace.clone())),
            (.., Scope::All) => None,
        }
    }

    /// Returns the value that a built-in field must have.
    fn pinned(&self, field: &str) -> Option<&str> {
        let mut required = self.fields.iter().filter(|requirement| requirement.equal && requirement.path.is_none());
        required.find(|requirement| requirement.field == field).map(|requirement| requirement.value.as_str())
    }
}

fn requirements(resource: &Resource, selector: &FieldSelector) -> Result<Vec<FieldRequirement>, Failure> {
    let (group, name) = crate::registry::strategy::storage_resource(&resource.group, &resource.name);
    let mut requirements = Vec::new();
    for (field, equal, value) in selector.requirements() {
        let Some(field) = stored_field(&resource.group, field) else {
            return Err(Status::bad_request(format!("field label not supported: {field}")).into());
        };
        let custom =
            resource.custom.as_ref().and_then(|custom| custom.selectable.iter().find(|(name, _)| *name == field));
        if let Some((_, path)) = custom {
            let path = Some(path.clone());
            requirements.push(FieldRequirement { field, value: value.to_owned(), equal, path });
            continue;
        }

        // Besides their selectable fields, custom resources support only the name and, if namespaced, the namespace.
        if resource.custom.is_some()
            && field != "metadata.name"
            && !(resource.namespaced && field == "metadata.namespace")
        {
            return Err(Status::bad_request(format!("field label not supported: {field}")).into());
        }

        if !cacher::is_selectable(group, name, &field) {
            return Err(Status::bad_request(cacher::unsupported(group, name, &field)).into());
        }
        requirements.push(FieldRequirement { field, value: value.to_owned(), equal, path: None });
    }

    Ok(requirements)
}

/// Maps an `events.k8s.io` field to its core Event name. Returns `None` for names that are only valid in the core
/// group.
fn stored_field(group: &str, field: &str) -> Option<String> {
    if group != "events.k8s.io" {
        return Some(field.to_owned());
    }
    match field.strip_prefix("regarding.") {
        Some(rest) => Some(format!("involvedObject.{rest}")),
        None if field == "reportingController" => Some("reportingComponent".into()),
        None if field == "reportingComponent" || field.starts_with("involvedObject.") => None,
        None => Some(field.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_fields_map_to_storage_names() {
        let mapped = |group, field| stored_field(group, field).unwrap_or_default();
        assert_eq!(mapped("events.k8s.io", "regarding.name"), "involvedObject.name");
        assert_eq!(mapped("events.k8s.io", "reportingController"), "reportingComponent");
        assert_eq!(stored_field("events.k8s.io", "involvedObject.name"), None);
        assert_eq!(mapped("", "involvedObject.name"), "involvedObject.name");
    }
}
