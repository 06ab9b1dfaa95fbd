//! The `list` verb: paginated lists at one revision, assembled from the bytes in the watch cache.

use std::sync::Arc;

use serde_json::{Value, json};
use storage::{KeyRange, RangeRequest, StoreError};

use super::{
    Context, Failure, HandlerResult, Renderer, gojson,
    options::{ListOptions, Match},
    selectors::Selection,
};
use crate::{
    cacher::{Entry, Scope},
    core::Core,
    custom::convert_entries,
    fail, keys,
    registry::strategy,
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
    renderer.list(&page)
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
    if !options.continue_token.is_empty() {
        let token = ContinueToken::decode(&options.continue_token)?;
        if options.resource_version.as_deref().is_some_and(|version| version != "0") {
            return Err(fail::bad_request("specifying resource version is not allowed when using continue").into());
        }

        return match token.revision {
            Some(revision) => {
                page_at_revision(core, resource, scope, &selection, options, revision, &token.start).await
            }
            None => {
                core.cacher.sync().await?;
                page_from_cache(core, resource, scope, &selection, options.limit, Some(&token.start)).await
            }
        };
    }

    let requested = requested_revision(options)?;
    match (requested, options.resource_version_match) {
        (Some(revision), Some(Match::Exact)) => {
            page_at_revision(core, resource, scope, &selection, options, revision, "").await
        }
        (Some(0), _) => page_from_cache(core, resource, scope, &selection, options.limit, None).await,
        (Some(revision), _) => {
            wait_for_revision(core, revision).await?;
            page_from_cache(core, resource, scope, &selection, options.limit, None).await
        }
        (None, _) => {
            core.cacher.sync().await?;
            page_from_cache(core, resource, scope, &selection, options.limit, None).await
        }
    }
}

/// Parses the `resourceVersion` option.
fn requested_revision(options: &ListOptions) -> Result<Option<u64>, Failure> {
    let Some(version) = &options.resource_version else { return Ok(None) };
    match parse_version(version) {
        Ok(revision) => Ok(Some(revision)),
        Err(msg) => Err(fail::bad_request(format!("invalid resource version: {msg}")).into()),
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

async fn page_from_cache(
    core: &Core,
    resource: &Resource,
    scope: &Scope,
    selection: &Selection,
    limit: usize,
    start: Option<&str>,
) -> Result<Page, Failure> {
    // Read the revision first, so that the objects are at least this new.
    let revision = core.cacher.revision();
    let (entries, changed) = resource.cache(&core.cacher).list(scope, start, |entry| selection.may_match(entry));
    let entries = filter_converted(core, resource, selection, entries).await?;
    Ok(paginate(entries, revision.max(changed), limit, scope, selection))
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

fn paginate(mut entries: Vec<Arc<Entry>>, revision: u64, limit: usize, scope: &Scope, selection: &Selection) -> Page {
    if limit == 0 || entries.len() <= limit {
        return Page { entries, revision, continue_token: String::new(), remaining: None };
    }

    let remaining = (entries.len() - limit) as u64;
    entries.truncate(limit);
    let last = entries.last().map_or("", |entry| entry.key.as_str());
    let prefix = scope.prefix();
    let start = format!("{}\0", last.strip_prefix(prefix.as_str()).unwrap_or(last));
    Page {
        entries,
        revision,
        continue_token: ContinueToken { revision: Some(revision), start }.encode(),
        remaining: selection.is_all().then_some(remaining),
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

/// Reads a page at an exact, possibly historical, revision.
async fn page_at_revision(
    core: &Core,
    resource: &Resource,
    scope: &Scope,
    selection: &Selection,
    options: &ListOptions,
    revision: u64,
    start: &str,
) -> Result<Page, Failure> {
    reject_future_revision(core, revision).await?;
    core.cacher.wait_for_revision(revision).await?;
    let cache = resource.cache(&core.cacher);
    let start_key = (!start.is_empty()).then_some(start);
    let (entries, changed) = cache.list(scope, start_key, |entry| selection.may_match(entry));
    if changed <= revision {
        // The resource has not changed since, so the cache still holds that state.
        let entries = filter_converted(core, resource, selection, entries).await?;
        return Ok(paginate(entries, revision, options.limit, scope, selection));
    }

    let (group, name) = strategy::storage_resource(&resource.group, &resource.name);
    let prefix = keys::prefix(group, name) + &scope.prefix();
    let end = KeyRange::prefix(prefix.clone()).end;
    let range = KeyRange { start: (prefix.clone() + start).into_bytes().into(), end };
    let request = RangeRequest { revision: Some(revision), ..RangeRequest::new(range) };
    let response = match core.store.range(request).await {
        Ok(response) => response,
        Err(StoreError::Compacted { .. }) if !options.continue_token.is_empty() => {
            return Err(expired_continue(start).into());
        }
        Err(StoreError::Compacted { .. }) => {
            return Err(fail::expired("The resourceVersion for the provided list is too old.").into());
        }
        Err(error) => return Err(fail::store(&error).into()),
    };

    let mut entries = Vec::new();
    for kv in response.kvs {
        let Some((_, _, key)) = keys::split(&kv.key) else { continue };
        let entry = Entry::read(group, name, key.to_owned(), kv.value.clone(), kv.mod_revision);
        let entry = entry.map_err(|error| Box::new(fail::internal(error)))?;
        if selection.may_match(&entry) {
            entries.push(Arc::new(entry));
        }
    }

    let entries = filter_converted(core, resource, selection, entries).await?;
    Ok(paginate(entries, revision, options.limit, scope, selection))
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
            Box::new(fail::bad_request(format!("invalid continue token: continue key is not valid: {msg}")))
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
