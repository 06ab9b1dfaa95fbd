//! User impersonation through the `Impersonate-*` headers.
//!
//! The constrained impersonation modes are tried first. Each covers one kind of user and also restricts the verbs
//! allowed while impersonating. The legacy `impersonate` verb, which grants all of the target's permissions, is the
//! fallback. The first applicable mode that is authorized wins.

use apimachinery::{names, status::Status};
use auth::{Attributes, UserInfo};
use http::HeaderMap;

use super::authorize::forbidden_status;
use crate::{audit, query};

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";
/// With at least this many groups or extras, a wildcard permission is checked before the individual ones.
const WILDCARD_THRESHOLD: usize = 4;

/// Authorization callback; returns 403 if the request is not allowed.
pub type Require<'a> = &'a dyn Fn(&Attributes) -> Result<(), Box<Status>>;

/// Returns the effective user: the one named in the impersonation headers, or else `user`. `attributes_for` builds the
/// request's authorization attributes for a user.
///
/// # Errors
/// Returns 403 if `user` may not impersonate the target, and 400 if the headers lack a user name.
pub fn impersonate(
    headers: &HeaderMap,
    user: UserInfo,
    attributes_for: &dyn Fn(&UserInfo) -> Attributes,
    require: Require<'_>,
) -> Result<UserInfo, Box<Status>> {
    let Some(target) = parse_headers(headers)? else { return Ok(user) };
    let attributes = attributes_for(&user);
    let mut first_denial = None;
    for mode in ["associated-node", "arbitrary-node", "serviceaccount", "user-info"] {
        if !mode_applies(mode, &target, &user) {
            continue;
        }
        match impersonate_constrained(mode, &target, &attributes, require) {
            Ok(user) => {
                audit::impersonated(&user);
                return Ok(user);
            }
            Err(failure) => first_denial = first_denial.or(Some(failure)),
        }
    }

    // If every mode is denied, report the first denial.
    let impersonator = Impersonator { verb: "impersonate", constrained: false, requester: &user, require };
    let impersonated = impersonator.authorize(&target).map_err(|failure| first_denial.unwrap_or(failure))?;
    audit::impersonated(&impersonated);
    Ok(impersonated)
}

/// Parses the impersonation headers; `None` if there are none.
fn parse_headers(headers: &HeaderMap) -> Result<Option<UserInfo>, Box<Status>> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    let groups = headers.get_all(GROUP).iter().filter_map(|value| value.to_str().ok().map(str::to_owned)).collect();
    let mut target = UserInfo { name: text(USER), uid: text(UID), groups, ..UserInfo::default() };
    for (header, value) in headers {
        if let (Some(key), Ok(value)) = (header.as_str().strip_prefix(EXTRA), value.to_str()) {
            target.extra.entry(query::decode_path(key)).or_default().push(value.to_owned());
        }
    }

    if !target.name.is_empty() {
        return Ok(Some(target));
    }
    if target == UserInfo::default() {
        return Ok(None);
    }
    Err(Status::bad_request(format!("requested {} without impersonating a user name", format_go_user(&target))).into())
}

/// Formats a nameless user like Go's `%#v`.
fn format_go_user(user: &UserInfo) -> String {
    let list = |texts: &[String]| texts.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(", ");
    let groups = if user.groups.is_empty() { "(nil)".to_owned() } else { format!("{{{}}}", list(&user.groups)) };
    let extra: Vec<String> =
        user.extra.iter().map(|(key, values)| format!("{key:?}:[]string{{{}}}", list(values))).collect();
    let extra = if extra.is_empty() { "(nil)".to_owned() } else { format!("{{{}}}", extra.join(", ")) };
    format!(
        "&user.DefaultInfo{{Name:\"\", UID:{:?}, Groups:[]string{groups}, Extra:map[string][]string{extra}}}",
        user.uid
    )
}

fn node_name(name: &str) -> Option<&str> {
    name.strip_prefix("system:node:").filter(|node| names::is_dns1123_subdomain(node).is_empty())
}

fn service_account(name: &str) -> Option<(&str, &str)> {
    let (namespace, account) = name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    (!namespace.is_empty() && !account.is_empty() && !account.contains(':')).then_some((namespace, account))
}

/// Returns whether a constrained mode applies to the target user.
fn mode_applies(mode: &str, target: &UserInfo, requester: &UserInfo) -> bool {
    let name_only = target.uid.is_empty() && target.groups.is_empty() && target.extra.is_empty();
    let node = node_name(&target.name);
    let account = service_account(&target.name);
    match mode {
        // A Pod's ServiceAccount may impersonate the node that the Pod runs on.
        "associated-node" => {
            let pod_node = requester.extra.get("authentication.kubernetes.io/node-name").map(Vec::as_slice);
            name_only
                && node.is_some_and(|node| matches!(pod_node, Some([pod_node]) if pod_node == node))
                && service_account(&requester.name).is_some()
        }
        "arbitrary-node" => name_only && node.is_some(),
        "serviceaccount" => name_only && account.is_some(),
        _ => node.is_none() && account.is_none(),
    }
}

fn impersonate_constrained(
    mode: &str,
    target: &UserInfo,
    attributes: &Attributes,
    require: Require<'_>,
) -> Result<UserInfo, Box<Status>> {
    let mut attributes = attributes.clone();
    if mode == "associated-node" {
        // The node name is already checked, so authorizers see the same requester on every node.
        let keys = std::mem::take(&mut attributes.user.extra).into_keys().collect();
        attributes.user.extra.insert("authentication.kubernetes.io/associated-node-keys".into(), keys);
    }
    attributes.verb = format!("impersonate-on:{mode}:{}", attributes.verb);
    require(&attributes)?;
    Impersonator { verb: &format!("impersonate:{mode}"), constrained: true, requester: &attributes.user, require }
        .authorize(target)
}

/// Authorizes impersonation in one mode.
struct Impersonator<'a> {
    verb: &'a str,
    constrained: bool,
    requester: &'a UserInfo,
    require: Require<'a>,
}

impl Impersonator<'_> {
    fn authorize(&self, target: &UserInfo) -> Result<UserInfo, Box<Status>> {
        let mut user = target.clone();
        let group = if self.constrained { AUTHENTICATION } else { "" };
        let mut user_attributes = self.attributes(group, "users", &target.name);
        if let Some(node) = node_name(&target.name).filter(|_| self.constrained) {
            user_attributes.resource = "nodes".into();
            user_attributes.name = if self.verb == "impersonate:associated-node" { "*".into() } else { node.into() };
            user.groups = vec!["system:nodes".into()];
        } else if let Some((namespace, account)) = service_account(&target.name) {
            user_attributes.resource = "serviceaccounts".into();
            user_attributes.namespace = namespace.into();
            user_attributes.name = account.into();
            if target.groups.is_empty() {
                user.groups = vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")];
            }
        }

        (self.require)(&user_attributes)?;
        if !target.uid.is_empty() {
            (self.require)(&self.attributes(AUTHENTICATION, "uids", &target.uid))?;
        }

        self.authorize_groups(group, &target.groups)?;
        self.authorize_extra(target)?;
        let implied = if user.name == "system:anonymous" { "system:unauthenticated" } else { "system:authenticated" };
        if !user.groups.iter().any(|group| group == implied || group == "system:unauthenticated") {
            user.groups.push(implied.into());
        }
        Ok(user)
    }

    fn attributes(&self, group: &str, resource: &str, name: &str) -> Attributes {
        Attributes {
            user: self.requester.clone(),
            verb: self.verb.into(),
            api_group: group.into(),
            api_version: "v1".into(),
            resource: resource.into(),
            name: name.into(),
            resource_request: true,
            ..Attributes::default()
        }
    }

    fn authorize_groups(&self, api_group: &str, groups: &[String]) -> Result<(), Box<Status>> {
        let attributes = |name: &str| self.attributes(api_group, "groups", name);
        if self.constrained {
            if groups.iter().any(String::is_empty) {
                return Err(
                    forbidden_status(&attributes(""), "impersonating the empty string group is not allowed").into()
                );
            }

            if groups.iter().any(|group| group == "system:masters") {
                let msg = "impersonating the system:masters group is not allowed";
                return Err(forbidden_status(&attributes("system:masters"), msg).into());
            }
            if groups.len() >= WILDCARD_THRESHOLD && (self.require)(&attributes("*")).is_ok() {
                return Ok(());
            }
        }

        groups.iter().try_for_each(|group| (self.require)(&attributes(group)))
    }

    fn authorize_extra(&self, target: &UserInfo) -> Result<(), Box<Status>> {
        let attributes = |key: &str, value: &str| Attributes {
            subresource: key.into(),
            ..self.attributes(AUTHENTICATION, "userextras", value)
        };

        if self.constrained {
            if let Some(msg) = target.extra.iter().find_map(|(key, values)| validate_extra(key, values)) {
                return Err(forbidden_status(&attributes("", ""), &msg).into());
            }
            let count: usize = target.extra.values().map(Vec::len).sum();
            if count >= WILDCARD_THRESHOLD && (self.require)(&attributes("*", "*")).is_ok() {
                return Ok(());
            }
        }

        for (key, values) in &target.extra {
            values.iter().try_for_each(|value| (self.require)(&attributes(key, value)))?;
        }
        Ok(())
    }
}

/// Returns why an extra is invalid in constrained impersonation, if it is.
fn validate_extra(key: &str, values: &[String]) -> Option<String> {
    if key.is_empty() {
        return Some("impersonating the empty string key in extra is not allowed".into());
    }
    if let Some(msg) = names::is_domain_prefixed_path(key).first() {
        return Some(format!(
            "impersonating an invalid key in extra is not allowed: extra.key: Invalid value: {key:?}: {msg}"
        ));
    }
    let msg = "impersonating the empty string value in extra is not allowed";
    values.iter().any(String::is_empty).then(|| msg.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap())).collect()
    }

    /// Impersonates as a user who is allowed exactly the given (verb, resource) pairs.
    fn try_impersonate(pairs: &[(&'static str, &str)], permissions: &[(&str, &str)]) -> Result<UserInfo, Box<Status>> {
        let attributes_for = |user: &UserInfo| Attributes {
            user: user.clone(),
            verb: "list".into(),
            resource: "pods".into(),
            resource_request: true,
            ..Attributes::default()
        };

        let require = |attributes: &Attributes| {
            let allowed = permissions.contains(&(attributes.verb.as_str(), attributes.resource.as_str()));
            if allowed { Ok(()) } else { Err(forbidden_status(attributes, "").into()) }
        };
        let alice = UserInfo { name: "alice".into(), ..UserInfo::default() };
        impersonate(&headers(pairs), alice, &attributes_for, &require)
    }

    #[test]
    fn impersonation_requires_user_name() {
        assert_eq!(try_impersonate(&[], &[]).unwrap().name, "alice");
        let failure = try_impersonate(&[("impersonate-group", "devs")], &[]).unwrap_err();
        let expected = "requested &user.DefaultInfo{Name:\"\", UID:\"\", Groups:[]string{\"devs\"}, \
                      Extra:map[string][]string(nil)} without impersonating a user name";
        assert_eq!((failure.code(), failure.message.as_str()), (400, expected));
    }

    #[test]
    fn first_authorized_mode_wins() {
        let bob = [("impersonate-user", "bob")];
        let constrained = [("impersonate-on:user-info:list", "pods"), ("impersonate:user-info", "users")];
        assert_eq!(try_impersonate(&bob, &constrained).unwrap().groups, ["system:authenticated"]);
        assert_eq!(try_impersonate(&bob, &[("impersonate", "users")]).unwrap().name, "bob");
        let failure = try_impersonate(&bob, &constrained[1..]).unwrap_err();
        assert!(failure.message.contains("cannot impersonate-on:user-info:list resource \"pods\""), "{failure:?}");
    }

    #[test]
    fn constrained_node_impersonation_adds_nodes_group() {
        let node = [("impersonate-user", "system:node:n")];
        let constrained = [("impersonate-on:arbitrary-node:list", "pods"), ("impersonate:arbitrary-node", "nodes")];
        assert_eq!(try_impersonate(&node, &constrained).unwrap().groups, ["system:nodes", "system:authenticated"]);
        assert_eq!(try_impersonate(&node, &[("impersonate", "users")]).unwrap().groups, ["system:authenticated"]);
    }
}
