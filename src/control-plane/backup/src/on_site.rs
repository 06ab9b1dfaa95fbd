//! The route behind `coracle upgrade --snapshot-on-server`, which saves a snapshot beside the scheduled ones.

use std::{convert::Infallible, num::NonZeroUsize, path::PathBuf, sync::Arc, time::Duration};

use axum::{Router, body::Body, extract::State, routing::post};
use fs_utils::disk_budget::DiskBudget;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{
    Schedule, SnapshotError, Source,
    schedule::{Files, catch_panic},
};

/// The route. Its response is a `Result<String, String>` in JSON: the file's path on the server, or the error.
pub const ON_SITE_PATH: &str = "/coracle/v1/snapshot/on-site";

const FILE_PREFIX: &str = "upgrade-";
/// A second attempt at an upgrade keeps the snapshot from before the first.
const RETENTION: NonZeroUsize = NonZeroUsize::new(2).expect("it is not zero");

struct OnSite {
    source: Arc<Source>,
    /// Writers would share the partial file.
    files: Mutex<Files>,
    stopping: CancellationToken,
}

/// Builds the route at [`ON_SITE_PATH`]. `server` makes the file names unique. The caller must authorize the requests.
pub fn on_site_routes(
    source: Arc<Source>,
    dir: PathBuf,
    server: &str,
    disk_budget: DiskBudget,
    stopping: CancellationToken,
) -> Router {
    let schedule = Schedule { dir, interval: Duration::MAX, retention: RETENTION, volumes: false, s3: None };
    let files = Mutex::new(Files { schedule, disk_budget, prefix: format!("{FILE_PREFIX}{server}-") });
    Router::new().route(ON_SITE_PATH, post(respond)).with_state(Arc::new(OnSite { source, files, stopping }))
}

/// The result is in the body, because saving may outlast the timeout for a response's head.
async fn respond(State(site): State<Arc<OnSite>>) -> Body {
    // The task holds the lock even if the client disconnects.
    let saving = tokio::spawn(async move { catch_panic(site.save()).await.map_err(|error| error.to_string()) });
    Body::from_stream(futures::stream::once(async move {
        let result = saving.await.unwrap_or_else(|error| Err(error.to_string()));
        Ok::<_, Infallible>(serde_json::json!(result).to_string())
    }))
}

impl OnSite {
    async fn save(&self) -> Result<String, SnapshotError> {
        let files = self.files.lock().await;
        let (path, _) = files.save(&self.source, u64::MAX, &self.stopping).await?;
        Ok(std::path::absolute(path)?.display().to_string())
    }
}
