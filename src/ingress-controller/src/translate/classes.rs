//! IngressClasses and GatewayClasses: the built-in ones, and those that select this controller.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::ResourceExt;
use serde_json::json;

use super::{
    Problem, Translation,
    conditions::{self, Condition},
    source::Source,
};
use crate::{
    CLASS_NAME, CONTROLLER_NAME,
    api::gateway::GatewayClass,
    snapshot::{Key, Snapshot},
    writes::Write,
};

const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
const LEGACY_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The IngressClasses that select this controller.
#[derive(Default)]
pub struct IngressClasses<'a> {
    names: BTreeSet<&'a str>,
    has_default: bool,
}

impl IngressClasses<'_> {
    /// Whether an Ingress belongs to this controller. The legacy annotation overrides `ingressClassName`.
    pub fn contains(&self, ingress: &Ingress) -> bool {
        let field = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
        let class = ingress.annotations().get(LEGACY_ANNOTATION).or(field);
        class.map_or(self.has_default, |name| self.names.contains(name.as_str()))
    }
}

/// Creates or deletes the built-in IngressClass. An existing one is never modified, so its annotation is the user's.
pub fn ingress_classes<'a>(snapshot: &'a Snapshot, enabled: bool, output: &mut Translation) -> IngressClasses<'a> {
    let classes = &snapshot.ingress_classes;
    let is_own = |class: &IngressClass| {
        class.spec.as_ref().is_some_and(|spec| spec.controller.as_deref() == Some(CONTROLLER_NAME))
    };

    let built_in = classes.get(&Key::new("", CLASS_NAME));
    if !enabled {
        output.writes.extend(built_in.filter(|class| is_own(class)).map(|class| Write::delete(&**class)));
        return IngressClasses::default();
    }

    // As in the admission plugin, the newest of several defaults wins, and then the first by name.
    let defaults = classes
        .values()
        .filter(|class| class.annotations().get(DEFAULT_ANNOTATION).is_some_and(|value| value == "true"));
    let default = defaults.rev().max_by_key(|class| class.creation_timestamp());
    let mut own = IngressClasses { names: BTreeSet::new(), has_default: default.is_some_and(|class| is_own(class)) };

    if built_in.is_none() {
        // Beside another class, a default would take over the Ingresses that its controller serves without a class.
        let annotations = json!({DEFAULT_ANNOTATION: classes.is_empty().to_string()});
        output.writes.push(Write::create::<IngressClass>(
            json!({"metadata": {"name": CLASS_NAME, "annotations": annotations}, "spec": {"controller": CONTROLLER_NAME}}),
        ));
        // Traffic continues while a deleted class is re-created.
        own.names.insert(CLASS_NAME);
        own.has_default |= classes.is_empty();
    }

    for (key, class) in classes.iter().filter(|(_, class)| is_own(class)) {
        own.names.insert(&key.name);
        if class.spec.as_ref().is_some_and(|spec| spec.parameters.is_some()) {
            output.warn(&Source::of(&**class), Problem::unsupported("spec.parameters is not supported"));
        }
    }
    own
}

/// The GatewayClasses that select this controller, each with the reason that it is not accepted.
pub(super) type GatewayClasses<'a> = BTreeMap<&'a str, Option<Problem>>;

/// Creates or deletes the built-in GatewayClass, and updates the status of this controller's classes.
pub(super) fn gateway_classes<'a>(
    snapshot: &'a Snapshot,
    enabled: bool,
    now: Timestamp,
    output: &mut Translation,
) -> GatewayClasses<'a> {
    let mut own = GatewayClasses::new();
    let Some(classes) = &snapshot.gateway_classes else { return own };
    if enabled && !classes.contains_key(&Key::new("", CLASS_NAME)) {
        let class = json!({"metadata": {"name": CLASS_NAME}, "spec": {"controllerName": CONTROLLER_NAME}});
        output.writes.push(Write::create::<GatewayClass>(class));
        own.insert(CLASS_NAME, None);
    }

    for (key, class) in classes.iter().filter(|(_, class)| class.spec.controller_name == CONTROLLER_NAME) {
        let accepted = if enabled {
            let message = || format!("GatewayClass {key} has a parametersRef, which is not supported");
            let problem = class.spec.parameters_ref.as_ref().map(|_| Problem::new("InvalidParameters", message()));
            Condition::unless("Accepted", own.entry(&key.name).or_insert(problem).as_ref())
        } else if key.name == CLASS_NAME {
            output.writes.push(Write::delete(&**class));
            continue;
        } else {
            Condition::pending("Accepted")
        };

        let current = &class.status["conditions"];
        let conditions = conditions::merge(current, vec![accepted], class.metadata.generation, now);
        if conditions != *current {
            output.writes.push(Write::patch_status(&**class, json!({"conditions": conditions})));
        }
    }
    own
}
