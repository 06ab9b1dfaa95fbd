//! The selection of a request's route, and of all routes whose restrictions apply to it.
//!
//! The normalized path selects the route, but the backend gets the client's spelling and may [read](readings) it as another path.
//! A rewrite may also lead there. The routes of those paths are the request's aliases, and their checks apply too.

use std::sync::Arc;

use http::request::Parts;
use ingress_config::normalize_path;

use super::{Route, VirtualHost};
use crate::{
    access::Policy,
    proxy::{
        ProxyError,
        path::{has_parent_segment, is_unambiguous, readings},
    },
};

/// The route that serves a request, and the other routes that restrict it.
pub struct Admission {
    pub route: Arc<Route>,
    aliases: Vec<Arc<Route>>,
}

impl Admission {
    /// The policies that the request must pass, starting with its own route's.
    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        [&self.route].into_iter().chain(&self.aliases).filter_map(|route| route.policy.as_deref())
    }

    fn add_alias(&mut self, alias: &Arc<Route>) {
        if alias.policy.as_deref().is_some_and(|policy| self.policies().all(|known| known != policy)) {
            self.aliases.push(alias.clone());
        }
    }
}

impl VirtualHost {
    /// Routes a request whose path has no dot segments.
    pub fn admit(&self, request: &Parts, is_https: bool) -> Result<Admission, ProxyError> {
        let path = request.uri.path();
        let normalized = normalize_path(path).ok_or(ProxyError::InvalidPath)?;
        let route = self.route(request, &normalized).ok_or(ProxyError::NoRoute)?;
        let mut admission = Admission { route: route.clone(), aliases: Vec::new() };

        let adds_checks = |other: &Arc<Route>| {
            other.policy.as_ref().is_some_and(|policy| policy.restricts(is_https)) && !Arc::ptr_eq(other, route)
        };
        if !self.has_restricted_routes || !self.routes.iter().any(adds_checks) {
            return Ok(admission);
        }

        if !is_unambiguous(path) || self.routes.iter().any(|route| route.matcher.has_escapes()) {
            for reading in readings(path)? {
                selected(self.routes.iter(), request, &reading).for_each(|alias| admission.add_alias(alias));
            }
        }
        if !route.is_local()
            && let Some(rewritten) = route.rewrite.uri(&route.matcher, &request.uri)?
        {
            self.add_rewrite_aliases(&mut admission, request, &normalized, rewritten.path())?;
        }
        Ok(admission)
    }

    /// Whether two virtual hosts have the same host pattern, and so the same owner.
    pub fn has_same_host(&self, other: &Self) -> bool {
        self.host == other.host
    }

    /// The first route that matches a request with this normalized path.
    pub(super) fn route(&self, request: &Parts, path: &str) -> Option<&Arc<Route>> {
        self.routes.iter().find(|route| route.matcher.matches(request, path))
    }

    /// Adds the routes that protect the rewritten path on the same Service.
    fn add_rewrite_aliases(
        &self,
        admission: &mut Admission,
        request: &Parts,
        normalized: &str,
        rewritten: &str,
    ) -> Result<(), ProxyError> {
        let route = admission.route.clone();
        let own_prefix = route.rewrite.fixed_prefix().unwrap_or_default();
        let neighbors = || self.routes.iter().filter(|other| other.may_share_service(&route));

        for reading in readings(rewritten)? {
            // The backend could leave the subtree that the rewrite confines the request to.
            if has_parent_segment(&reading) {
                return Err(ProxyError::InvalidPath);
            }

            // A route that also matches the request's own path has a lower precedence, so this route is an exception to it.
            let by_match = selected(neighbors(), request, &reading);
            let by_match = by_match.filter(|other| !other.matcher.matches(request, normalized));
            // Another route's rewrite may publish a smaller subtree of the backend than this one's.
            let by_rewrite = neighbors().filter(|other| {
                let covers = |prefix| is_within(&reading, prefix) && !is_within(own_prefix, prefix);
                other.rewrite.fixed_prefix().is_some_and(covers) && other.matcher.matches_other_conditions(request)
            });
            by_match.chain(by_rewrite).for_each(|alias| admission.add_alias(alias));
        }
        Ok(())
    }
}

/// The routes that a path selects if their own paths are taken as they are, and decoded.
fn selected<'a>(
    mut routes: impl Iterator<Item = &'a Arc<Route>> + Clone,
    request: &Parts,
    path: &str,
) -> impl Iterator<Item = &'a Arc<Route>> {
    let literal = routes.clone().find(|route| route.matcher.matches(request, path));
    literal.into_iter().chain(routes.find(|route| route.matcher.matches_decoded(request, path)))
}

fn is_within(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
