//! Local volumes in snapshots.

use std::{
    fs,
    path::Path,
    process::Output,
    sync::mpsc::{self, TryRecvError},
    thread,
};

use rusqlite::Connection;
use serde_json::Value;
use test_support::s3_server;

use super::{
    PVC,
    local::{create_default_pvc, pvc, volume, with_sized_volume},
    run, shell, start_shell, with_pvc,
};
use crate::{
    cluster::{Cluster, coracle, root},
    doctor::Report,
    manifest::Pod,
    process::{assert_fails, succeeded},
};

fn snapshot(cluster: &Cluster, arguments: &[&str]) -> Output {
    coracle().arg("snapshot").args(arguments).arg("--data-dir").arg(cluster.data()).output().expect("run command")
}

/// Saves a snapshot with a consistent copy of each volume, and returns its path.
fn save(cluster: &Cluster) -> String {
    let (file, hints) = succeeded(snapshot(cluster, &["save", "--volumes"]));
    assert!(!hints.contains("warning"), "{hints}");
    file
}

fn restore_volumes(cluster: &Cluster, file: &str) -> String {
    succeeded(snapshot(cluster, &["restore-volumes", file])).0
}

/// Creates the PVC `data` with the file `x`.
fn write_file(cluster: &Cluster, content: &str) {
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    create_default_pvc(cluster);
    run(cluster, "writes", &["write", "/data/x", content]);
    cluster.kubectl(&["delete", "pod/writes", "--timeout=60s"]);
}

/// Removes all volumes at once, so that a scheduled snapshot cannot copy a partly deleted one.
fn remove_disk_of(volume: &Path) {
    let disk = volume.parent().expect("an ID directory");
    let removed = disk.with_extension("removed");
    fs::rename(disk, &removed).expect("rename directory");
    fs::remove_dir_all(removed).expect("remove directory");
}

#[test]
fn volume_that_was_deleted_after_a_snapshot_is_reported_until_it_is_restored() {
    let mut cluster = Cluster::up();
    write_file(&cluster, "saved");
    let file = save(&cluster);
    let (deleted, _) = volume(&cluster);
    cluster.kubectl(&["delete", "pvc/data", "--timeout=60s"]);
    cluster.wait_for("delete", &deleted);
    write_file(&cluster, "newer");
    let (_, orphan) = volume(&cluster);

    cluster.stop();
    succeeded(snapshot(&cluster, &["restore", &file]));
    cluster.start();
    cluster.apply(&Pod::probe("reads", &["cat", "/data/x"]).data(PVC));
    cluster.wait_for_events(&["data VolumeDataMissing: ", "reads FailedMount: "]);
    cluster.wait_for("condition=Ready", "node/node");
    let report = Report::of(coracle(), cluster.data());
    report.assert("volumes", "warn", "volume default/data has no data on node node");
    report.assert("volumes", "warn", &format!("{} on node node is orphaned", orphan.display()));

    assert_eq!(restore_volumes(&cluster, &file), "default/data: restored");
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/reads");
    assert!(cluster.kubectl(&["logs", "reads"]).contains("saved"));
    assert_eq!(restore_volumes(&cluster, &file), "default/data: skipped, because it has data");
}

/// Returns the arguments of `coracle snapshot` that the documentation gives for restoring the PVC `default/data`.
fn documented_pvc_restore() -> Vec<String> {
    let page = fs::read_to_string(root().join("docs/operate/backup.md")).expect("read documentation");
    let line = page.lines().find_map(|line| line.strip_prefix("# coracle snapshot ").filter(|it| it.contains("--pvc")));
    line.expect("a command").split(' ').map(str::to_owned).collect()
}

#[test]
fn one_pvc_is_restored_whether_it_was_changed_deleted_or_created_again() {
    let cluster = Cluster::up();
    write_file(&cluster, "saved");
    let file = save(&cluster);
    // The newest snapshot has no volumes.
    succeeded(snapshot(&cluster, &["save"]));
    let documented = documented_pvc_restore();
    let restore = || snapshot(&cluster, &documented.iter().map(String::as_str).collect::<Vec<_>>());
    let content = || fs::read_to_string(volume(&cluster).1.join("x")).expect("read file").trim().to_owned();
    let delete = || {
        let (pv, _) = volume(&cluster);
        cluster.kubectl(&["delete", "pvc/data", "--timeout=60s"]);
        cluster.wait_for("delete", &pv);
    };
    assert_fails(snapshot(&cluster, &["restore-volumes", "--pvc=default/other"]), "only default/data");

    delete();
    write_file(&cluster, "newer");
    let output = snapshot(&cluster, &["restore-volumes", &file]);
    assert!(!output.status.success() && output.stdout.ends_with(b"pass --pvc default/data\n"), "{output:?}");
    assert_fails(snapshot(&cluster, &["restore-volumes", "--pvc=default/data"]), "pass --yes");

    cluster.apply(&Pod::probe("uses", &["sleep", "1000000"]).data(PVC));
    cluster.wait_for("condition=Ready", "pod/uses");
    assert_fails(restore(), "Pods use it: uses");
    cluster.kubectl(&["delete", "pod/uses", "--now", "--timeout=60s"]);
    assert_eq!(content(), "newer");
    assert_eq!(succeeded(restore()).0, "default/data: restored");
    assert_eq!(content(), "saved");

    // No Pod has used the new PVC, so it has no PV.
    delete();
    create_default_pvc(&cluster);
    succeeded(restore());
    assert_eq!(content(), "saved");

    // The old PV is retained, and a Pod waits for the PVC.
    let (retained, dir) = volume(&cluster);
    fs::write(dir.join("x"), "retained").expect("write file");
    cluster.kubectl(&["patch", &retained, "-p", r#"{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}"#]);
    cluster.kubectl(&["delete", "pvc/data", "--timeout=60s"]);
    cluster.apply(&Pod::probe("reads", &["cat", "/data/x"]).data(PVC));
    succeeded(restore());
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/reads");
    assert!(cluster.kubectl(&["logs", "reads"]).contains("saved"));
    assert_eq!(fs::read_to_string(dir.join("x")).expect("read file"), "retained");
}

#[test]
fn stopped_node_costs_a_snapshot_only_its_volumes() {
    let mut cluster = Cluster::split();
    write_file(&cluster, "saved");
    let complete = save(&cluster);
    cluster.kill_agent();

    let output = snapshot(&cluster, &["save", "--volumes"]);
    let incomplete = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let warning = "volume default/data: failed to back it up from node node";
    assert_fails(output, warning);
    let (pv, dir) = volume(&cluster);
    remove_disk_of(&dir);
    cluster.start_agent();
    Report::of(coracle(), cluster.data()).assert("backup", "warn", warning);

    let output = snapshot(&cluster, &["restore-volumes", &incomplete]);
    assert!(!output.status.success() && output.stdout.ends_with(b"try an older one\n"), "{output:?}");
    assert_eq!(restore_volumes(&cluster, &complete), "default/data: restored");
    assert_eq!(fs::read_to_string(dir.join("x")).expect("read file").trim(), "saved");

    cluster.kubectl(&["annotate", "pvc/data", "coracle.dev/backup=false"]);
    let excluded = succeeded(snapshot(&cluster, &["save", "--volumes"])).0;
    assert_fails(snapshot(&cluster, &["restore-volumes", &excluded]), "the snapshot has no volumes");
    assert_eq!(cluster.field(&pv, r".metadata.annotations.coracle\.dev/backup-warning"), "");
}

/// Makes every backup of a volume fail, with a path that exceeds the limit.
fn prevent_backup(volume: &Path) {
    fs::create_dir_all(volume.join("d/".repeat(300))).expect("create directories");
}

/// Returns the paths of the server's snapshots, from oldest to newest.
fn saved_snapshots(cluster: &Cluster) -> Vec<String> {
    let list: Value = serde_json::from_str(&succeeded(snapshot(cluster, &["list", "-o", "json"])).0).unwrap();
    list["snapshots"].as_array().unwrap().iter().map(|entry| entry["path"].as_str().unwrap().to_owned()).collect()
}

fn wait_for_next_snapshot(cluster: &Cluster) {
    let known = saved_snapshots(cluster);
    cluster
        .poll(|| saved_snapshots(cluster).into_iter().find(|path| !known.contains(path)).ok_or("none is new".into()));
}

#[test]
fn last_copy_of_a_volume_is_retained_while_another_volume_keeps_failing() {
    let mut cluster = Cluster::up();
    write_file(&cluster, "saved");
    cluster.apply(&pvc("accessModes: [ReadWriteOnce]").replace("name: data", "name: failing"));
    let failing = "persistentVolumeClaim: {claimName: failing}";
    cluster.apply(&Pod::probe("other", &["write", "/data/x", "never saved"]).data(failing));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/other");
    let (_, dir) = volume(&cluster);
    prevent_backup(&dir.with_file_name(cluster.field("pvc/failing", ".spec.volumeName")));

    cluster.stop();
    cluster.add_arguments(&["--snapshot-interval=1s", "--snapshot-retention=1", "--snapshot-volumes"]);
    cluster.start();
    wait_for_next_snapshot(&cluster);
    prevent_backup(&dir);
    // The first may have started earlier, and the third proves that the retention ran after the second.
    (0..3).for_each(|_| wait_for_next_snapshot(&cluster));

    // Stop the schedule, so that no snapshot expires from here on.
    cluster.stop();
    cluster.clear_arguments();
    cluster.start();
    let snapshots = saved_snapshots(&cluster);
    assert!(snapshots.len() <= 3 && snapshots.iter().all(|path| path.contains("-incomplete")), "{snapshots:?}");
    remove_disk_of(&dir);
    let output = snapshot(&cluster, &["restore-volumes", &snapshots[0]]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("default/data: restored"), "{output:?}");
    assert_eq!(fs::read_to_string(dir.join("x")).expect("read file").trim(), "saved");
}

#[test]
fn excluded_volume_without_data_does_not_delay_a_scheduled_snapshot() {
    let mut cluster = Cluster::up();
    write_file(&cluster, "saved");
    cluster.kubectl(&["annotate", "pvc/data", "coracle.dev/backup=false"]);
    let (_, dir) = volume(&cluster);
    cluster.stop();
    remove_disk_of(&dir);

    cluster.add_arguments(&["--snapshot-interval=1h", "--snapshot-volumes"]);
    cluster.start();
    let saved = cluster.poll(|| saved_snapshots(&cluster).pop().ok_or("no snapshot".into()));
    assert!(!saved.contains("-incomplete"), "{saved}");
}

#[test]
fn sqlite_database_under_writes_is_restored_consistently() {
    let cluster = Cluster::up();
    write_file(&cluster, "saved");
    let (_, dir) = volume(&cluster);
    let bank = Connection::open(dir.join("bank.db")).unwrap();
    let schema =
        "CREATE TABLE accounts AS WITH RECURSIVE ids(id) AS (VALUES (1) UNION SELECT id + 1 FROM ids LIMIT 600)
        SELECT id, 0 AS balance, randomblob(3000) FROM ids";
    bank.execute_batch(schema).unwrap();

    let (running, stopped) = mpsc::channel::<()>();
    let transfers = thread::spawn(move || {
        while stopped.try_recv() == Err(TryRecvError::Empty) {
            bank.execute_batch("UPDATE accounts SET balance = balance + iif(id = 1, 1, -1) WHERE id IN (1, 600)")
                .unwrap();
        }
    });
    let file = save(&cluster);
    drop(running);
    transfers.join().expect("every transfer succeeds");

    remove_disk_of(&dir);
    assert_eq!(restore_volumes(&cluster, &file), "default/data: restored");
    let check = "SELECT sum(balance) || ' ' || (SELECT * FROM pragma_integrity_check) FROM accounts";
    let result: String = Connection::open(dir.join("bank.db")).unwrap().query_row(check, [], |row| row.get(0)).unwrap();
    assert_eq!(result, "0 ok");
}

#[test]
fn sized_volume_is_restored_whether_or_not_it_was_mounted() {
    test_support::require_root!();
    let (cluster, _mounts) = with_sized_volume();
    let image = cluster.field("pod/linux", ".spec.containers[0].image");
    shell(&cluster, "linux", "echo saved >/data/x; chown 12:34 /data /data/x; chmod 750 /data /data/x");
    let mounted = save(&cluster);
    cluster.kubectl(&["delete", "pod/linux", "--now", "--timeout=60s"]);
    let unmounted = save(&cluster);

    let (_, path) = volume(&cluster);
    for file in [mounted, unmounted] {
        remove_disk_of(&path);
        assert_eq!(restore_volumes(&cluster, &file), "default/data: restored");

        start_shell(&cluster, &image, "linux", with_pvc);
        assert_eq!(
            shell(&cluster, "linux", "cat /data/*; stat -c '%u %g %a' /data /data/x"),
            "saved\n12 34 750\n12 34 750"
        );
        assert!(path.is_file() && !path.with_extension("").exists());

        shell(&cluster, "linux", "echo newer >/data/y");
        cluster.kubectl(&["delete", "pod/linux", "--now", "--timeout=60s"]);
        succeeded(snapshot(&cluster, &["restore-volumes", &file, "--pvc=default/data", "--yes"]));
        start_shell(&cluster, &image, "linux", with_pvc);
        assert_eq!(shell(&cluster, "linux", "cat /data/*"), "saved");
        cluster.kubectl(&["delete", "pod/linux", "--now", "--timeout=60s"]);
    }
}

#[test]
fn manual_snapshot_is_uploaded_and_never_replaced() {
    let server = s3_server!();
    let cluster = Cluster::up();
    write_file(&cluster, "saved");
    let with_credentials = |arguments: &[&str]| {
        let mut command = coracle();
        command.envs(server.variables()).env("CORACLE_DATA_DIR", cluster.data());
        command.arg("snapshot").args(arguments).output().expect("run command")
    };
    let url = "s3://bucket/before-upgrade.snapshot";

    assert_fails(
        with_credentials(&["restore-volumes", url]),
        "no snapshot found at s3://bucket/before-upgrade.snapshot",
    );
    assert_eq!(succeeded(with_credentials(&["save", "--volumes", url])).0, url);
    assert_fails(with_credentials(&["save", url]), "already exists");
    Report::of(coracle(), cluster.data()).assert("backup", "ok", url);

    remove_disk_of(&volume(&cluster).1);
    assert_eq!(succeeded(with_credentials(&["restore-volumes", url])).0, "default/data: restored");
    assert_eq!(fs::read_dir(cluster.data().join("snapshots")).expect("list directory").count(), 0);
}

/// `scripts/sample-store.sh` wrote the sample, which must never be regenerated.
#[test]
fn snapshot_of_format_2_is_restored() {
    let cluster = Cluster::up();
    let formats = root().join("tests/e2e/servers/formats");
    let [sample, keys, pv] =
        ["snapshot", "keys", "yaml"].map(|kind| format!("{}/snapshot-2.{kind}", formats.display()));
    cluster.kubectl(&["apply", "-f", &pv]);

    succeeded(snapshot(&cluster, &["restore-volumes", &sample, "--key-file", &keys]));
    assert_eq!(fs::read(cluster.data().join("agent/volumes/bbbbbbbb/pvc-sample/link")).expect("read file"), b"kept\n");

    let server = tempfile::tempdir().expect("create directory");
    let mut restore = coracle();
    restore.args(["snapshot", "restore", &sample, "--key-file", &keys, "--force", "--data-dir"]).arg(server.path());
    succeeded(restore.output().expect("run command"));
    assert_eq!(fs::read_dir(server.path().join("server/registry/blobs/sha256")).expect("list blobs").count(), 3);
}
