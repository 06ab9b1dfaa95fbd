//! Adds the findings of `coracle doctor` to the report.

use std::{process::Stdio, time::Duration};

use backup::BackupRecord;
use serde::Deserialize;
use tokio::{
    process::Command,
    time::{sleep, timeout},
};
use tower::BoxError;

use crate::{Site, abbreviate, health::ITEMS_MAX};

/// The first check waits until the site has started.
const DOCTOR_DELAY: Duration = Duration::from_secs(60);
/// Each check writes to the disk, to measure it.
const DOCTOR_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(300);

/// It runs in another process, so that the server keeps none of its memory.
pub async fn run(site: &Site) {
    sleep(DOCTOR_DELAY).await;
    loop {
        let warnings =
            doctor(site).await.unwrap_or_else(|error| vec![format!("failed to run `coracle doctor`: {error}")]);
        site.update_report(|report| report.warnings = warnings);
        sleep(DOCTOR_INTERVAL).await;
    }
}

async fn doctor(site: &Site) -> Result<Vec<String>, BoxError> {
    #[derive(Deserialize)]
    struct Output {
        checks: Vec<Finding>,
    }
    #[derive(Deserialize)]
    struct Finding {
        check: String,
        status: String,
        message: String,
    }

    let mut command = Command::new("/proc/self/exe");
    command.args(&site.config.doctor_arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(DOCTOR_TIMEOUT, command.output()).await??;

    let Output { checks } = serde_json::from_slice(&output.stdout)?;
    // The hub gets the report only once the connection has no problem. A warning that most sites have for good would hide the others.
    let has_backups = BackupRecord::read(&site.client).await?.is_some();
    let checks = checks.into_iter().filter(|it| it.check != "hub" && (it.check != "backup" || has_backups));
    let problems = checks.filter(|finding| matches!(finding.status.as_str(), "warn" | "fail"));
    Ok(problems.take(ITEMS_MAX).map(|finding| abbreviate(&format!("{}: {}", finding.check, finding.message))).collect())
}
