use std::{collections::BTreeSet, process::Command, sync::Arc};

use cri::v1;
use encryption::Keyring;
use proptest::prelude::*;

use super::*;
use crate::sealed_configs::{SealedConfigs, ServiceEnvCache};

fn sandbox(id: &str) -> SandboxRecord {
    SandboxRecord {
        id: id.to_owned(),
        config: v1::PodSandboxConfig { hostname: "pod".to_owned(), ..v1::PodSandboxConfig::default() },
        runtime_handler: "spin".to_owned(),
        created_at: 1,
        ip: "127.64.0.2".parse().expect("an address"),
        ipv6: "fd00::2".parse().ok(),
        resume_key_id: Some("0123abcd".to_owned()),
    }
}

fn container(id: &str) -> ContainerRecord {
    ContainerRecord {
        id: id.to_owned(),
        metadata: v1::ContainerMetadata { name: "c".to_owned(), attempt: 4 },
        labels: [("a".to_owned(), "b".to_owned())].into(),
        log_path: "/0.log".to_owned(),
        created_at: 2,
        ..ContainerRecord::default()
    }
}

fn exit() -> ExitRecord {
    ExitRecord { code: 3, reason: "Error".to_owned(), message: String::new(), at: 9 }
}

fn open(root: &tempfile::TempDir) -> (Records, Vec<RecoveredSandbox>) {
    Records::open(root.path()).expect("records")
}

fn ids(root: &tempfile::TempDir) -> Vec<String> {
    open(root).1.into_iter().map(|recovered| recovered.sandbox.id).collect()
}

fn from_sample(name: &str) -> tempfile::TempDir {
    let root = tempfile::tempdir().expect("a temporary directory");
    let sample = format!("{}/testdata/{name}/.", env!("CARGO_MANIFEST_DIR"));
    assert!(Command::new("cp").args(["-r", &sample]).arg(root.path()).status().expect("cp runs").success());
    root
}

#[test]
fn started_containers_are_recovered_and_unstarted_removed() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (records, _) = open(&root);
    records.create_sandbox(&sandbox("s")).expect("recording succeeds");
    for id in ["ran", "ended", "waits", "failed"] {
        records.create_container("s", &container(id)).expect("recording succeeds");
        fs::create_dir_all(records.container_dir("s", id).join("root")).expect("a directory");
    }

    for id in ["ran", "ended", "failed"] {
        records.mark_started(id, 5).expect("recording succeeds");
    }
    records.unmark_started("failed");
    records.mark_exited("ended", &exit());
    for (sandbox, name) in [("s", runtime_oci::SHARED_DIR), ("s", "unknown"), ("unknown", "c")] {
        fs::create_dir_all(records.container_dir(sandbox, name)).expect("a directory");
    }

    let (records, recovered) = open(&root);
    let containers = [("ran", None), ("ended", Some(exit()))].map(|(id, exit)| RecoveredContainer {
        record: container(id),
        started_at: 5,
        exit,
    });
    assert_eq!(recovered, [RecoveredSandbox { sandbox: sandbox("s"), stopped: false, containers: containers.into() }]);

    let names = |dir: &Path| BTreeSet::from_iter(directories::list(dir).expect("a directory"));
    assert_eq!(names(records.dir()), [JOURNAL, "s"].map(String::from).into());
    assert_eq!(names(&records.dir().join("s")), ["ended", runtime_oci::SHARED_DIR, "ran"].map(String::from).into());
}

#[test]
fn guest_directory_is_removed_with_its_container_or_sandbox() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (records, _) = open(&root);
    records.create_sandbox(&sandbox("s")).expect("recording succeeds");
    fs::create_dir(records.dir().join("s")).expect("a directory");
    for id in ["first", "second", "unstarted"] {
        records.create_container("s", &container(id)).expect("recording succeeds");
        fs::create_dir_all(records.guest_dir(id).join("root")).expect("a directory");
        std::os::unix::fs::symlink(records.guest_dir(id), records.container_dir("s", id)).expect("a symlink");
    }
    for id in ["first", "second"] {
        records.mark_started(id, 5).expect("recording succeeds");
    }
    let names = |dir: &str| directories::list(&root.path().join(dir)).expect("a directory");

    let (records, _) = open(&root);
    records.remove_container("s", "first").expect("removal succeeds");
    assert_eq!(names(GUESTS_DIR), ["second"]);
    assert_eq!(names("sandboxes/s"), ["second"]);

    records.remove_sandbox("s").expect("removal succeeds");
    assert!(names(GUESTS_DIR).is_empty());
}

#[test]
fn damage_at_any_offset_loses_only_the_damaged_entry() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (records, _) = open(&root);
    let all = ["a", "b", "c"];
    all.iter().for_each(|id| records.create_sandbox(&sandbox(id)).expect("recording succeeds"));
    let path = records.dir().join(JOURNAL);
    let intact = fs::read(&path).expect("the journal");

    for offset in 0..intact.len() {
        let damaged = offset / (intact.len() / all.len());
        fs::write(&path, &intact[..offset]).expect("write succeeds");
        open(&root).0.create_sandbox(&sandbox("next")).expect("recording succeeds");
        assert_eq!(ids(&root), [&all[..damaged], &["next"]].concat(), "torn at {offset}");

        let mut corrupt = intact.clone();
        corrupt[offset] ^= 0x10;
        fs::write(&path, corrupt).expect("write succeeds");
        assert_eq!(ids(&root), [&all[..damaged], &all[damaged + 1..]].concat(), "corrupt at {offset}");
    }
}

#[test]
fn removal_succeeds_while_the_journal_is_unwritable() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (records, _) = open(&root);
    ["old", "kept", "also"].iter().for_each(|id| records.create_sandbox(&sandbox(id)).expect("recording succeeds"));

    let (records, _) = open(&root);
    let path = records.dir().join(JOURNAL);
    let moved = root.path().join("moved");
    fs::rename(&path, &moved).expect("move succeeds");
    records.remove_sandbox("old").expect("removal is queued");
    records.create_sandbox(&sandbox("rejected")).expect_err("the journal is unwritable");

    fs::rename(&moved, &path).expect("move succeeds");
    records.create_sandbox(&sandbox("new")).expect("recording succeeds");
    assert_eq!(ids(&root), ["kept", "also", "new"]);
}

#[test]
fn journal_stays_bounded_under_churn_and_is_empty_without_sandboxes() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (records, _) = open(&root);
    let size = || fs::metadata(records.dir().join(JOURNAL)).expect("the journal").len();
    records.create_sandbox(&sandbox("s")).expect("recording succeeds");

    for number in 0..2000 {
        records.create_container("s", &container(&number.to_string())).expect("recording succeeds");
        records.remove_container("s", &number.to_string()).expect("removal succeeds");
        assert!(size() < 32 << 10, "{} bytes after {number} containers", size());
    }
    assert_eq!(ids(&root), ["s"]);

    records.remove_sandbox("s").expect("removal succeeds");
    assert_eq!(size(), 0);
}

#[test]
fn format_1_is_migrated() {
    let root = from_sample("format-1");
    fs::create_dir(root.path().join("sandboxes/torn")).expect("a directory");
    fs::write(root.path().join("sandboxes/torn/sandbox.json"), "{\"id\":").expect("write succeeds");

    let _lock = crate::state_dir::lock_root(root.path()).expect("a known format");
    let (records, mut migrated) = open(&root);
    assert_eq!(fs::read_to_string(root.path().join("format")).expect("the version"), "2\n");
    assert_eq!(directories::list(records.dir()).expect("a directory"), [JOURNAL]);
    assert_eq!(open(&root).1, migrated);

    migrated.sort_by_key(|recovered| recovered.sandbox.created_at);
    let [web, failed] = migrated.as_slice() else { panic!("{migrated:?}") };
    assert_eq!((web.sandbox.config.hostname.as_str(), web.stopped), ("web", false));
    assert_eq!(web.sandbox.ip.to_string(), "127.93.0.2");
    assert_eq!((web.containers[0].started_at, &web.containers[0].exit), (1_798_294_835_940_501_917, &None));
    assert_eq!(web.containers[0].record.mounts.len(), 3);
    assert_eq!((failed.stopped, failed.containers[0].exit.as_ref().map(|exit| exit.code)), (true, Some(1)));
}

#[test]
fn format_2_sample_is_recovered() {
    let containers = [("ran", None), ("ended", Some(exit()))].map(|(id, exit)| RecoveredContainer {
        record: container(id),
        started_at: 5,
        exit,
    });
    let sandbox = SandboxRecord { resume_key_id: None, ..sandbox("s") };
    let expected = RecoveredSandbox { sandbox, stopped: true, containers: containers.into() };
    assert_eq!(open(&from_sample("format-2")).1, [expected]);
}

#[test]
fn sample_of_a_sandbox_with_a_resume_key_is_decoded() {
    let sample = b"\x0a\x05\x12\x03pod\x12\x04spin\x18\x01\x22\x0a127.64.0.2\x2a\x07fd00::2\x32\x080123abcd";
    assert_eq!(SandboxRecord::decode("s", sample), Some(sandbox("s")));
}

#[test]
fn sample_with_a_resized_http_container_is_resumable() {
    let root = from_sample("format-2-resumable");
    let keyring = Keyring::decode(&fs::read(root.path().join("key")).expect("the key")).expect("a keyring");
    let configs = SealedConfigs::new(root.path(), keyring, Arc::new(component_base::OsEntropy));
    let record = open(&root).1.remove(0).containers.remove(0).record;

    let (config, services) = configs.open(&record, "default", &ServiceEnvCache::default()).expect("the config");
    assert_eq!(config.args, ["--verbose"]);
    assert_eq!(config.linux.and_then(|linux| linux.resources).map(|resources| resources.cpu_shares), Some(512));
    assert_eq!(services.get("DB_PORT"), Some("tcp://10.43.0.7:5432"));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: prop::test_runner::RngSeed::Fixed(24),
        ..ProptestConfig::default()
    })]

    #[test]
    fn recovered_state_matches_a_model(steps in prop::collection::vec((0..8, any::<usize>()), 0..60)) {
        let root = tempfile::tempdir().expect("a temporary directory");
        let (mut records, mut model) = open(&root);

        for (number, (operation, choice)) in steps.into_iter().enumerate() {
            let id = number.to_string();
            let index = choice % model.len().max(1);
            match (operation, model.get_mut(index)) {
                (0, _) | (_, None) => {
                    records.create_sandbox(&sandbox(&id)).expect("recording succeeds");
                    model.push(RecoveredSandbox { sandbox: sandbox(&id), stopped: false, containers: Vec::new() });
                }
                (1 | 2, Some(pod)) => {
                    records.create_container(&pod.sandbox.id, &container(&id)).expect("recording succeeds");
                    records.mark_started(&id, 5).expect("recording succeeds");
                    pod.containers.push(RecoveredContainer { record: container(&id), started_at: 5, exit: None });
                }
                (3, Some(pod)) => {
                    let Some(last) = pod.containers.last_mut() else { continue };
                    records.mark_exited(&last.record.id, last.exit.insert(exit()));
                }
                (4, Some(pod)) => {
                    let Some(last) = pod.containers.pop() else { continue };
                    records.remove_container(&pod.sandbox.id, &last.record.id).expect("removal succeeds");
                }
                (5, Some(pod)) => {
                    records.mark_stopped(&pod.sandbox.id);
                    pod.stopped = true;
                }
                (6, Some(_)) => records.remove_sandbox(&model.remove(index).sandbox.id).expect("removal succeeds"),
                _ => records = open(&root).0,
            }
        }
        prop_assert_eq!(open(&root).1, model);
    }
}
