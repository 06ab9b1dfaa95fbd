//! `coracle snapshot restore-volumes`.

use std::path::PathBuf;

use clap::Args;
use cli_base::{
    CliError,
    cluster::{ClusterOptions, ClusterSelector},
    output::{print_hint, print_line},
    values,
};
use client::RestoreOptions;
use component_base::{blocking, errors::printable};
use kube::{Client, ResourceExt};
use server::snapshot::{
    SnapshotError,
    volumes::{self, ClaimRestore, VolumeResult},
};

use super::selection::{Part, Selection};
use crate::HostError;

#[derive(Debug, Args)]
pub struct RestoreVolumes {
    /// Restore only this PVC. Its data is replaced, and it is created if it was deleted
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = claim_name)]
    pvc: Option<String>,
    #[command(flatten)]
    options: RestoreOptions,
    /// Data directory of the server on this host. Defaults to the one in the configuration file
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterSelector,
}

impl RestoreVolumes {
    pub async fn run(self) -> Result<(), HostError> {
        let client = ClusterOptions::new(self.cluster, self.data_dir.clone()).client()?;
        let mut selection = Selection::find(&self.options, self.data_dir.as_deref(), Part::Volumes).await?;
        match &self.pvc {
            Some(claim) => restore_claim(client, &mut selection, claim).await,
            None => restore_missing(client, &mut selection).await,
        }
    }
}

async fn restore_claim(client: Client, selection: &mut Selection, claim: &str) -> Result<(), HostError> {
    let objects = selection.objects(&client).await?;
    let restore = ClaimRestore::plan(client, &objects, claim).await?;
    drop(objects);
    selection.discard_unpacked();

    let is_consistent = restore.is_consistent;
    if restore.has_data {
        let caveat = if is_consistent { "" } else { " with a copy that may be inconsistent" };
        selection.confirm(format!("the data of PVC {claim}{caveat}")).await?;
    }

    let file = selection.file.clone();
    blocking::run(move || restore.run(&file)).await?;
    print_line(&format!("{claim}: {}", describe(&VolumeResult::Restored { is_consistent })));
    if is_consistent { Ok(()) } else { Err(CliError::Exit(1).into()) }
}

/// Restores the volumes without data, and fails if one of the snapshot's volumes still has none, or may be inconsistent.
async fn restore_missing(client: Client, selection: &mut Selection) -> Result<(), HostError> {
    let file = selection.file.clone();
    let api = client.clone();
    let (results, deleted) = blocking::run(move || {
        let mut results = Vec::new();
        let deleted = volumes::restore(&file, &api, |claim, result| {
            print_line(&printable(&format!("{claim}: {}", describe(&result))));
            results.push(result);
        })?;
        Ok::<_, SnapshotError>((results, deleted))
    })
    .await?;

    if results.iter().any(|result| matches!(result, VolumeResult::HasData)) {
        print_hint("To replace the data of a volume, pass --pvc NAMESPACE/NAME.");
    }
    if !deleted.is_empty() {
        report_deleted(&client, selection, &deleted).await?;
    }

    let has_failed = results
        .iter()
        .any(|result| matches!(result, VolumeResult::Failed(_) | VolumeResult::Restored { is_consistent: false }));
    if has_failed || !deleted.is_empty() { Err(CliError::Exit(1).into()) } else { Ok(()) }
}

/// Only the snapshot still has the names of the PVCs of deleted PVs.
async fn report_deleted(client: &Client, selection: &mut Selection, volumes: &[String]) -> Result<(), HostError> {
    let claims = selection.objects(client).await?.claims()?;
    for volume in volumes {
        print_line(&printable(&match claims.iter().find(|(_, (_, pv))| pv.name_any() == *volume) {
            Some((claim, _)) => format!("{claim}: skipped, because it was deleted; to restore it, pass --pvc {claim}"),
            None => format!("{volume}: skipped, because the PersistentVolume was deleted"),
        }));
    }
    Ok(())
}

fn describe(result: &VolumeResult) -> String {
    match result {
        VolumeResult::Restored { is_consistent: true } => "restored".to_owned(),
        VolumeResult::Restored { .. } => "restored, but its files changed during the backup; check them".to_owned(),
        VolumeResult::HasData => "skipped, because it has data".to_owned(),
        VolumeResult::Failed(cause) => format!("failed: {cause}"),
    }
}

fn claim_name(text: &str) -> Result<String, String> {
    let (namespace, name) = text.split_once('/').ok_or("expected NAMESPACE/NAME, such as default/data")?;
    Ok(format!("{}/{}", values::namespace(namespace)?, values::name(name)?))
}
