//! Checks of backups and local volumes.

use std::path::PathBuf;

use futures::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use server::{
    EncryptionStatus,
    snapshot::{
        BackupRecord,
        volumes::{self, Volume},
    },
};

use super::{
    cluster::{get, run, with_timeout},
    objects::{LISTED_MAX, report_unlisted},
    report::{Report, Status},
};

/// Allows for a weekly schedule.
const BACKUP_AGE_MAX: SignedDuration = SignedDuration::from_hours(8 * 24);
const CONCURRENT_NODES: usize = 32;

/// `nodes` are the names of the nodes that are ready.
pub async fn check(client: &Client, nodes: &[String], now: Timestamp, report: &mut Report) {
    let backup = tokio::try_join!(with_timeout(BackupRecord::read(client)), get(client, "/coracle/v1/encryption"));
    run("backup", backup, report, |(record, encryption), report| check_backup(record, &encryption, now, report));

    // The nodes come first, because a PV is older than its data, which must never be called orphaned in error.
    let listings =
        stream::iter(nodes).map(async |node| (node, with_timeout(volumes::paths_on_node(client, node)).await));
    let listings: Vec<_> = listings.buffered(CONCURRENT_NODES).collect().await;
    run("volumes", with_timeout(Volume::list(client)).await, report, |volumes, report| {
        for (node, listing) in listings {
            match listing {
                Ok(paths) => check_node(node, &paths, &volumes, report),
                Err(error) => report.skip("volumes", format!("failed to list the volumes of node {node}: {error}")),
            }
        }
        report.otherwise_ok("volumes", format!("{} local, none missing or orphaned on a ready node", volumes.len()));
        check_warnings(&volumes, report);
    });
}

fn check_backup(record: Option<BackupRecord>, encryption: &EncryptionStatus, now: Timestamp, report: &mut Report) {
    let Some(BackupRecord { location, created, key }) = record else {
        let key = encryption.active_key.map_or("the key".to_owned(), |key| format!("key {key}"));
        let message =
            format!("no backup has left the servers; a restore will also need {key} in server/encryption/keys");
        return report
            .add("backup", Status::Warn, message)
            .fix("set snapshot-s3-url or use `coracle snapshot save --off-host`, and keep a copy of the key file");
    };

    let message = format!("{location} is from {created:.0}; restoring it needs key {key}");
    if encryption.active_key != Some(key) {
        report
            .add("backup", Status::Warn, format!("{message}, which has been rotated out"))
            .fix("save a new snapshot, and copy server/encryption/keys again");
    } else if now.duration_since(created) > BACKUP_AGE_MAX {
        report.add("backup", Status::Warn, message).fix("save a new snapshot, and see `kubectl events -n kube-system`");
    } else {
        report.ok("backup", format!("{message} in server/encryption/keys"));
    }
}

fn check_node(node: &str, paths: &[PathBuf], volumes: &[Volume], report: &mut Report) {
    for volume in volumes.iter().filter(|volume| volume.node == node && !paths.iter().any(|path| volume.is_at(path))) {
        report
            .add("volumes", Status::Warn, format!("volume {} has no data on node {node}", volume.claim))
            .fix("if it had any, run `coracle snapshot restore-volumes`, or delete the PVC");
    }

    for path in paths.iter().filter(|path| !volumes.iter().any(|volume| volume.is_at(path))) {
        report
            .add(
                "volumes",
                Status::Warn,
                format!("{} on node {node} is orphaned: its provisioned PV no longer exists", path.display()),
            )
            .fix("unless another PV uses it, copy what you need and delete it");
    }
}

fn check_warnings(volumes: &[Volume], report: &mut Report) {
    let warnings: Vec<_> =
        volumes.iter().filter_map(|volume| Some((&volume.claim, volume.warning.as_ref()?))).collect();
    for (claim, warning) in warnings.iter().take(LISTED_MAX) {
        report
            .add("backup", Status::Warn, format!("volume {claim}: {warning}"))
            .fix("save a snapshot while it is reachable and idle, or annotate the PVC with coracle.dev/backup=false");
    }
    report_unlisted("backup", warnings.len(), "kubectl describe pv", report);
}
