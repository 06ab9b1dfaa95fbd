//! Paginated LIST requests.

use kube::{Client, api::ListParams, core::Request};
use serde::{Deserialize, de::DeserializeOwned};

/// Maximum number of objects per list request.
const PAGE_SIZE: u32 = 500;

/// The representation in which the API server returns the items of a list.
#[derive(Debug, Clone, Copy)]
pub enum ListFormat {
    /// Whole objects.
    Full,
    /// `PartialObjectMetadata`.
    Metadata,
}

/// The response to one list request.
#[derive(Deserialize)]
pub struct List<T> {
    metadata: ListMeta,
    /// The objects of this page.
    #[serde(default = "Vec::new")]
    pub items: Vec<T>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ListMeta {
    pub(super) resource_version: String,
    r#continue: String,
}

/// Passes each object of `collection` to `visit`, holding one page at a time. Returns the list's resource version.
pub async fn list_each<T: DeserializeOwned>(
    client: &Client,
    collection: &Request,
    format: ListFormat,
    params: ListParams,
    mut visit: impl FnMut(T),
) -> kube::Result<String> {
    let mut params = params.limit(PAGE_SIZE);
    loop {
        let request = match format {
            ListFormat::Full => collection.list(&params),
            ListFormat::Metadata => collection.list_metadata(&params),
        };
        let page: List<T> = api_client::request(client, request.map_err(kube::Error::BuildRequest)?).await?;
        page.items.into_iter().for_each(&mut visit);
        if page.metadata.r#continue.is_empty() {
            return Ok(page.metadata.resource_version);
        }
        params = params.continue_token(&page.metadata.r#continue);
    }
}
