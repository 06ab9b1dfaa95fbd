//! The audit annotations of Pod Security.

use auth::ObjectReader;

use super::{LABEL_PREFIX, Policy, namespace_metadata, template_decoder, warnings};
use crate::{Request, pod_cache::PodCache};

/// Returns the `enforce` policy of a Pod's namespace, and how a Pod or workload violates the `audit` policy.
pub fn annotations(request: &Request<'_>, reader: &dyn ObjectReader) -> Vec<(String, String)> {
    let is_pod =
        matches!((request.group, request.resource, request.subresource), ("", "pods", "" | "ephemeralcontainers"));
    let decode_template = template_decoder(request.group, request.resource).filter(|_| request.subresource.is_empty());
    let Some(object) = request.object.as_deref().filter(|_| is_pod || decode_template.is_some()) else {
        return Vec::new();
    };
    // Validation reports an object that cannot be decoded.
    let Ok(Some(namespace)) = namespace_metadata(request, reader) else { return Vec::new() };

    let audit = Policy::from_labels(&namespace, "audit");
    let violations = match decode_template {
        Some(decode) => decode(object).ok().flatten().map(|template| warnings(&audit, &template.into())),
        None => PodCache::default().pod(request).ok().flatten().map(|pod| warnings(&audit, pod)),
    };

    let enforced = is_pod.then(|| ("enforce-policy", Policy::from_labels(&namespace, "enforce").to_string()));
    let violations = violations.into_iter().flatten().map(|message| ("audit-violations", message));
    enforced.into_iter().chain(violations).map(|(name, value)| (format!("{LABEL_PREFIX}{name}"), value)).collect()
}
