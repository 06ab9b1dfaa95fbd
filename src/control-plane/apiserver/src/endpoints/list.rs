//! The `list` verb: paginated lists at one revision, assembled from the bytes in the watch cache.

use std::sync::Arc;

use apimachinery::status::Status;
use serde_json::{Value, json};
use storage::StoreError;

use super::{
    Context, Failure, HandlerResult, Renderer, gojson,
    options::{ListOptions, Match},
    selectors::Selection,
};
use crate::{
    cacher::{Entry, ListQuery, Scope},
    core::Core,
    custom::convert_entries,
    fail,
    resources::Resource,
};

/// One page of a list.
pub struct Page {
    /// The objects, in key order.
    pub entries: Vec<Arc<Entry>>,
    /// The revision at which the page is consistent.
    pub revision: u64,
    /// Token for the next page; empty on the last page.
    pub continue_token: String,
    /// `remainingItemCount`; only set for lists without selectors.
    pub remaining: Option<u64>,
}

/// Handles a list request.
pub async fn list(core: &Arc<Core>, context: &Context, resource: &Arc<Resource>) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let options = ListOptions::parse(&context.uri, false)?;
    let scope = resource.scope_of(&context.info);
    let page = page(core, resource, &scope, &options).await?;
    renderer.list(page)
}

/// Reads one page, with its entries converted as by [`convert_entries`].
///
/// # Errors
/// Returns 400 for invalid options, 410 for a compacted revision, and 504 for a future revision.
pub async fn page(core: &Core, resource: &Resource, scope: &Scope, options: &ListOptions) -> Result<Page, Failure> {
    let page = read_page(core, resource, scope, options).await?;
    Ok(Page { entries: convert_entries(core, resource, page.entries).await?, ..page })
}

async fn read_page(core: &Core, resource: &Resource, scope: &Scope, options: &ListOptions) -> Result<Page, Failure> {
    let selection = Selection::new(resource, options)?;
    let (revision, start) = resolve_position(core, options).await?;

    // One more object shows whether there is another page. After a conversion, any number may still be rejected.
    let is_limited = options.limit > 0 && !selection.needs_conversion();
    let limit = if is_limited { options.limit.saturating_add(1) } else { usize::MAX };
    let index = selection.index(resource, scope);
    let query =
        ListQuery { scope, index: index.as_ref(), start: &start, revision, limit, selects_all: selection.is_all() };
    let listed = core.cacher.list(&resource.cache(&core.cacher), &query, &mut |entry| selection.may_match(entry)).await;
    let (listing, revision) = listed.map_err(|error| match error {
        StoreError::Compacted { .. } if !options.continue_token.is_empty() => expired_continue(&start),
        StoreError::Compacted { .. } => Status::expired("The resourceVersion for the provided list is too old."),
        error => fail::store(&error),
    })?;

    let entries = filter_converted(core, resource, &selection, listing.entries).await?;
    Ok(paginate(entries, listing.total, revision, options.limit, scope))
}

/// Returns the exact revision to read at, if any, and the first key. Waits until the watch cache is recent enough.
async fn resolve_position(core: &Core, options: &ListOptions) -> Result<(Option<u64>, String), Failure> {
    let (minimum, is_exact, start) = if options.continue_token.is_empty() {
        (requested_revision(options)?, matches!(options.resource_version_match, Some(Match::Exact)), String::new())
    } else {
        let token = ContinueToken::decode(&options.continue_token)?;
        if options.resource_version.as_deref().is_some_and(|version| version != "0") {
            return Err(Status::bad_request("specifying resource version is not allowed when using continue").into());
        }
        (token.revision, true, token.start)
    };

    match minimum {
        Some(revision) => wait_for_revision(core, revision).await?,
        None => core.cacher.sync().await?,
    };
    Ok((minimum.filter(|_| is_exact), start))
}

/// Parses the `resourceVersion` option.
fn requested_revision(options: &ListOptions) -> Result<Option<u64>, Failure> {
    let Some(version) = &options.resource_version else { return Ok(None) };
    match parse_version(version) {
        Ok(revision) => Ok(Some(revision)),
        Err(msg) => Err(Status::bad_request(format!("invalid resource version: {msg}")).into()),
    }
}

/// Parses a `resourceVersion`.
///
/// # Errors
/// Returns kube-apiserver's message if it is not an unsigned integer.
pub fn parse_version(version: &str) -> Result<u64, String> {
    version.parse::<u64>().map_err(|_| {
        format!("resourceVersion: Invalid value: {version:?}: strconv.ParseUint: parsing {version:?}: invalid syntax")
    })
}

/// Applies the selectors that can only be evaluated after webhook conversion.
async fn filter_converted(
    core: &Core,
    resource: &Resource,
    selection: &Selection,
    mut entries: Vec<Arc<Entry>>,
) -> Result<Vec<Arc<Entry>>, Failure> {
    if selection.needs_conversion() {
        entries = convert_entries(core, resource, entries).await?;
        entries.retain(|entry| selection.selects(entry));
    }
    Ok(entries)
}

fn paginate(mut entries: Vec<Arc<Entry>>, total: Option<usize>, revision: u64, limit: usize, scope: &Scope) -> Page {
    if limit == 0 || entries.len() <= limit {
        return Page { entries, revision, continue_token: String::new(), remaining: None };
    }

    entries.truncate(limit);
    let last = entries.last().map_or("", |entry| entry.key.as_str());
    let prefix = scope.prefix();
    let start = format!("{}\0", last.strip_prefix(prefix.as_str()).unwrap_or(last));
    Page {
        entries,
        revision,
        continue_token: ContinueToken { revision: Some(revision), start }.encode(),
        remaining: total.map(|total| total.saturating_sub(limit) as u64),
    }
}

/// Waits until the watch cache has reached `revision`. A revision that the store has not committed fails immediately.
///
/// # Errors
/// Returns 504 for a future revision or on timeout.
pub async fn wait_for_revision(core: &Core, revision: u64) -> Result<u64, Failure> {
    reject_future_revision(core, revision).await?;
    Ok(core.cacher.wait_for_revision(revision).await?)
}

/// Rejects a future revision. One that is ahead of the local replica may have been written through another server, so
/// it is compared with the cluster's committed revision.
async fn reject_future_revision(core: &Core, revision: u64) -> Result<(), Failure> {
    if revision <= core.store.revision() {
        return Ok(());
    }
    let committed = core.store.current_revision().await.map_err(|error| Box::new(fail::store(&error)))?;
    if revision > committed { Err(fail::too_large_version(revision, committed).into()) } else { Ok(()) }
}

/// Builds the 410 for a compacted continue token. It includes a token that resumes from the same key at the latest
/// revision.
fn expired_continue(start: &str) -> apimachinery::status::Status {
    let token = ContinueToken { revision: None, start: start.to_owned() }.encode();
    let body = json!({
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "code": 410, "reason": "Expired",
        "metadata": {"continue": token},
        "message": "The provided continue parameter is too old to display a consistent list result. You can start a new \
                    list without the continue parameter, or use the continue token in this response to retrieve the \
                    remainder of the results. Continuing with the provided token results in an inconsistent list - \
                    objects that were created, modified, or deleted between the time the first chunk was returned and \
                    now may show up in the list.",
    });
    serde_json::from_value(body).expect("the JSON matches the Status type")
}

/// Decodes base64 like Go, which ignores non-zero trailing bits.
const TOKEN: base64::engine::GeneralPurpose = base64::engine::GeneralPurpose::new(
    &base64::alphabet::URL_SAFE,
    base64::engine::general_purpose::NO_PAD.with_decode_allow_trailing_bits(true),
);

/// A decoded continue token. Without a revision, the list resumes at the latest one.
#[derive(Debug, PartialEq, Eq)]
struct ContinueToken {
    revision: Option<u64>,
    start: String,
}

impl ContinueToken {
    fn encode(&self) -> String {
        let revision = self.revision.map_or(-1, |revision| i64::try_from(revision).unwrap_or(i64::MAX));
        let token = json!({"v": "meta.k8s.io/v1", "rv": revision, "start": self.start}).to_string();
        base64::Engine::encode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, token)
    }

    fn decode(token: &str) -> Result<Self, Failure> {
        let reject = |msg: String| {
            Box::new(Status::bad_request(format!("invalid continue token: continue key is not valid: {msg}")))
        };
        let bytes =
            base64::Engine::decode(&TOKEN, token).map_err(|error| reject(format!("illegal base64 data: {error}")))?;
        let value: Value = serde_json::from_slice(&bytes)
            .map_err(|error| reject(gojson::syntax_error(&bytes).unwrap_or_else(|| error.to_string())))?;
        let revision = value.get("rv").and_then(Value::as_i64).unwrap_or(0);
        let start = value.get("start").and_then(Value::as_str).unwrap_or_default();
        if value.get("v").and_then(Value::as_str) != Some("meta.k8s.io/v1") {
            return Err(reject("server does not recognize this encoded version".into()));
        }
        if revision == 0 {
            return Err(reject("incorrect encoded start resourceVersion (version meta.k8s.io/v1)".into()));
        }
        if start.is_empty() || start.starts_with('/') || start.contains("../") {
            return Err(reject("encoded start key empty (version meta.k8s.io/v1)".into()));
        }
        Ok(Self { revision: u64::try_from(revision).ok(), start: start.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_token_round_trips_and_rejects_garbage() {
        let token = ContinueToken { revision: Some(7), start: "a/b\0".into() };
        assert_eq!(ContinueToken::decode(&token.encode()).unwrap(), token);
        let without = ContinueToken { revision: None, start: "a/b\0".into() };
        assert_eq!(ContinueToken::decode(&without.encode()).unwrap(), without);
        let status = serde_json::to_value(ContinueToken::decode("garbage").unwrap_err()).unwrap();
        assert_eq!(
            status["message"],
            "invalid continue token: continue key is not valid: invalid character '\\u0081' looking for beginning of value"
        );
    }
}
