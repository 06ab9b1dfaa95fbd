//! Builds a server's compile service, which is made of the image store's parts.

use std::{path::Path, sync::Arc};

use fs_utils::{data_dir, disk_budget::DiskBudget};
use futures::FutureExt;
use images::compile::{CompileService, SERVICE_PATH, ServiceConfig};
use server::NodeService;

use crate::runtime::compiler;

/// Returns the service of the server in `data_dir`. `agent_dir` is the data directory of a node in the same process.
pub fn new(data_dir: &Path, agent_dir: Option<&Path>, disk_budget: DiskBudget) -> NodeService {
    let service = Arc::new(CompileService::new(ServiceConfig {
        dir: data_dir.join(data_dir::SERVER).join("code"),
        node_store: agent_dir.map(|dir| dir.join(data_dir::RUNTIME).join("images")),
        compiler: compiler(),
        disk_budget,
    }));

    NodeService::new(SERVICE_PATH, move |request| {
        let service = service.clone();
        async move { service.handle(request).await }.boxed()
    })
}
