//! Runs a subset of an application's components, as containerd-shim-spin does.

use std::collections::BTreeSet;

use crate::{App, AppError, Component, RouteTarget, Router, service_chaining_target};

/// The environment variable with the comma-separated IDs of the components to run. SpinKube sets it from a SpinApp's
/// `components`.
pub const COMPONENTS_TO_RETAIN: &str = "SPIN_COMPONENTS_TO_RETAIN";

impl App {
    /// Returns the application with only the components in `list`, a value of [`COMPONENTS_TO_RETAIN`], and their triggers.
    /// As in Spin, static responses are dropped too.
    ///
    /// # Errors
    /// Fails if the list is empty or names an unknown component, or if a retained component may call a dropped one.
    pub fn retain_components(&self, list: &str) -> Result<Self, AppError> {
        let ids: BTreeSet<&str> = list.split(',').filter(|id| !id.is_empty()).collect();
        if ids.is_empty() {
            return Err(AppError::NoRetainedComponents);
        }
        for id in &ids {
            let unknown = || AppError::invalid("component", id, "it is not part of the application");
            check_service_chaining(self.component(id).ok_or_else(unknown)?, &ids)?;
        }

        let triggers = self
            .router
            .triggers()
            .filter(|(_, target)| matches!(target, RouteTarget::Component(id) if ids.contains(id.as_str())))
            .map(|(pattern, target)| (pattern.map(str::to_owned), target.clone()));
        let event_triggers = self.event_triggers.iter().filter(|trigger| ids.contains(trigger.component.as_str()));
        let components = self.components.iter().filter(|component| ids.contains(component.id.as_str()));
        Ok(Self {
            name: self.name.clone(),
            variables: self.variables.clone(),
            components: components.cloned().collect(),
            router: Router::new(self.router.base(), triggers.collect())?,
            route_executors: self.route_executors.clone(),
            event_triggers: event_triggers.cloned().collect(),
        })
    }
}

/// As in Spin, a rule with variables is not checked. A call to a dropped component then gets 404.
fn check_service_chaining(component: &Component, retained: &BTreeSet<&str>) -> Result<(), AppError> {
    for rule in component.allowed_outbound_hosts.iter().filter(|rule| !rule.contains("{{")) {
        let authority = rule.trim().split_once("://").map_or("", |(_, rest)| rest.trim_end_matches('/'));
        if service_chaining_target(authority).is_some_and(|target| !retained.contains(target)) {
            let problem = format!("allowed_outbound_hosts entry {rule:?} is not limited to retained components");
            return Err(AppError::invalid("component", &component.id, problem));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `web` has one outbound rule.
    fn app(rule: &str) -> App {
        let manifest = format!(
            r#"spin_manifest_version = 2
            application = {{ name = "shop" }}
            variables = {{ peer = {{ default = "admin" }} }}
            trigger.http = [
                {{ route = "/...", component = "web" }},
                {{ route = "/admin/...", component = "admin" }},
                {{ route = "/status", static_response = {{ body = "up" }} }},
            ]
            component.web = {{ source = "web.wasm", allowed_outbound_hosts = ["{rule}"] }}
            component.admin = {{ source = "admin.wasm" }}"#
        );
        App::from_manifest(&manifest).expect("a valid manifest")
    }

    #[test]
    fn only_listed_components_and_their_routes_remain() {
        let app = app("http://self").retain_components("web,").expect("a valid list");

        assert!(app.component("web").is_some() && app.component("admin").is_none());
        for path in ["/", "/admin/users", "/status"] {
            assert_eq!(app.router.route(path).expect(path).target(), &RouteTarget::Component("web".into()));
        }
    }

    #[test]
    fn empty_list_and_unknown_component_are_rejected() {
        let retain = |list| app("http://self").retain_components(list).expect_err(list);

        assert_eq!(retain(""), AppError::NoRetainedComponents);
        assert_eq!(retain("web,cart").to_string(), r#"component "cart": it is not part of the application"#);
    }

    #[test]
    fn service_chaining_must_stay_within_the_retained_components() {
        for (rule, list, is_valid) in [
            ("http://admin.spin.internal", "web", false),
            ("http://admin.spin.internal:80/", "web", false),
            ("http://admin.spin.internal", "web,admin", true),
            ("http://admin.spin.internal", "admin", true),
            ("http://*.spin.internal", "web,admin", false),
            ("http://{{ peer }}.spin.internal", "web", true),
            ("*://*:*", "web", true),
        ] {
            assert_eq!(app(rule).retain_components(list).is_ok(), is_valid, "{rule} {list}");
        }
    }
}
