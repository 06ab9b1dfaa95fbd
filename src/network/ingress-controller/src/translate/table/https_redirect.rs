//! The redirect of a whole virtual host to HTTPS, for apps and `--ingress-https-redirect`.
//!
//! Each route is marked instead of being replaced, because it still serves ACME challenges, and the requests that a trusted proxy
//! has received over HTTPS.

use std::rc::Rc;

use ingress_config::{DirectResponse, Match, Route};

use super::Entry;

impl Entry {
    pub fn redirect_to_https(&mut self) {
        self.redirects_to_https = true;
    }

    /// Must precede the check of the size, to which it adds.
    pub(super) fn mark_routes_for_redirect(&mut self) {
        if !self.redirects_to_https {
            return;
        }
        for (_, candidate) in &mut self.routes {
            *candidate = Rc::new(candidate.with_route(Route { requires_https: true, ..candidate.route.clone() }));
        }
    }

    /// Returns the route that redirects the requests that no other route matches.
    pub(super) fn final_redirect(&self) -> Option<Route> {
        let has_catch_all = self.routes.iter().any(|(_, candidate)| candidate.route.matches == Match::default());
        (self.redirects_to_https && !has_catch_all).then(|| {
            let direct_response = Some(DirectResponse { status_code: 404, body: String::new() });
            Route { requires_https: true, direct_response, ..Route::default() }
        })
    }
}
