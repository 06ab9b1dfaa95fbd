//! Compares the access restrictions of two versions of a virtual host.

use ingress_config::{Protocol, Route, VirtualHost};
use serde::Serialize;
use sha2::{Digest, Sha256};

type Fingerprint = [u8; 32];

/// A summary of the clients and requests that a virtual host rejects.
pub struct Restrictions {
    protocol: Protocol,
    client_validation: Option<Fingerprint>,
    routes: Vec<RouteRestrictions>,
}

#[derive(PartialEq)]
struct RouteRestrictions {
    /// Covers the match and the restrictions.
    fingerprint: Fingerprint,
    is_restricted: bool,
}

impl Restrictions {
    pub fn of(config: &VirtualHost) -> Self {
        Self {
            protocol: config.protocol,
            client_validation: config.client_validation.as_ref().map(fingerprint),
            routes: config.routes.iter().map(RouteRestrictions::of).collect(),
        }
    }

    /// Whether this version certainly applies every restriction of `new`.
    pub fn cover(&self, new: &Self) -> bool {
        let adds_validation = new.client_validation.is_some() && new.client_validation != self.client_validation;
        if self.protocol != new.protocol || adds_validation {
            return false;
        }

        // Up to its last restricted route, `new` may only insert unrestricted ones. Removing or moving a route could send its
        // requests to a restricted one.
        let relevant = new.routes.iter().rposition(|route| route.is_restricted).map_or(0, |last| last + 1);
        let mut old = self.routes.iter().peekable();
        new.routes[..relevant].iter().all(|route| old.next_if_eq(&route).is_some() || !route.is_restricted)
    }
}

impl RouteRestrictions {
    fn of(route: &Route) -> Self {
        let restrictions = Route {
            source_filters: route.source_filters.clone(),
            requires_https: route.requires_https,
            basic_auth: route.basic_auth.clone(),
            external_auth: route.external_auth.clone(),
            satisfy_any: route.satisfy_any,
            rate_limit: route.rate_limit.clone(),
            max_body_bytes: route.max_body_bytes,
            // These also keep requests from the backends.
            redirect: route.redirect.clone(),
            direct_response: route.direct_response.clone(),
            ..Route::default()
        };
        Self {
            fingerprint: fingerprint(&(&route.matches, &restrictions, route.is_closed())),
            is_restricted: route.is_restricted() || restrictions != Route::default(),
        }
    }
}

fn fingerprint(value: &impl Serialize) -> Fingerprint {
    Sha256::digest(serde_json::to_vec(value).expect("a virtual host has no map or fallible field")).into()
}

#[cfg(test)]
mod tests {
    use ingress_config::{Host, PathMatch, SourceFilter};
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;

    /// Each route is a path prefix, and whether it denies all clients.
    fn restrictions(routes: &[(String, bool)]) -> Restrictions {
        let mut config = VirtualHost::new(80, Protocol::Http, Host::Any);
        for (prefix, denies) in routes {
            let backend = json!({"weight": 1, "service": {"namespace": "ns", "name": "web", "port": 80}});
            let mut route: Route = serde_json::from_value(json!({"backends": [backend]})).expect("a route");
            route.matches.path = PathMatch::Prefix(prefix.clone());
            route.source_filters.extend(denies.then_some(SourceFilter::DENY_ALL));
            config.routes.push(route);
        }
        Restrictions::of(&config)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default() })]

        #[test]
        fn covering_version_denies_every_path_that_the_new_one_denies(
            old in vec(("(/[ab]){0,2}", any::<bool>()), 0..4),
            new in vec(("(/[ab]){0,2}", any::<bool>()), 0..3),
        ) {
            let denies = |routes: &[(String, bool)], path: &str| {
                routes.iter().find(|(prefix, _)| path.starts_with(prefix)).is_some_and(|(_, denies)| *denies)
            };

            prop_assert!(restrictions(&old).cover(&restrictions(&old)));
            if restrictions(&old).cover(&restrictions(&new)) {
                for path in ["/", "/a", "/b", "/a/a", "/a/b", "/b/a", "/b/b"] {
                    prop_assert!(denies(&old, path) || !denies(&new, path), "{path}");
                }
            }
        }
    }
}
