//! Removing a Pod directory must not delete host files, even if a container races with it.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::*;

/// A naive recursive removal that is vulnerable to a directory being swapped for a symlink.
fn remove_naively(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if fs::symlink_metadata(&path).is_ok_and(|data| data.is_dir()) {
            remove_naively(&path);
        } else {
            let _ = fs::remove_file(&path);
        }
    }
    let _ = fs::remove_dir(dir);
}

/// CVE-2017-1002102: a container swaps a directory for a symlink to host files while the volume is being removed.
#[test]
fn symlink_race_during_removal_does_not_delete_host_files() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let pod = pod_directory(root.path(), "uid");
    let outside = root.path().join("outside");
    let volume = pod.join("volumes/kubernetes.io~empty-dir/data");
    let [dir, link] = ["dir", "link"].map(|name| volume.join(name));
    let canary = outside.join("canary");

    // Returns whether the canary survives repeated removals.
    let canary_survives = |remove: &dyn Fn(), times: usize| {
        (0..times).all(|_| {
            fs::create_dir_all(&outside).expect("a directory");
            fs::write(&canary, "sings").expect("write succeeds");
            while pod.exists() {
                // An entry that is being swapped can be missed, so repeat.
                let _ = fs::remove_dir_all(&pod);
            }

            fs::create_dir_all(&volume).expect("a directory");
            std::os::unix::fs::symlink(&outside, &link).expect("a link");
            fs::create_dir(&dir).expect("a directory");
            (0..20).for_each(|number| fs::write(dir.join(number.to_string()), "").expect("write succeeds"));
            remove();
            canary.exists()
        })
    };

    let stop = AtomicBool::new(false);
    let runtime = tokio::runtime::Runtime::new().expect("threads");
    let outcome = std::thread::scope(|threads| {
        threads.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                // The paths may not exist at this moment.
                let _ = renameat_with(CWD, &dir, CWD, &link, RenameFlags::EXCHANGE);
            }
        });
        let ours = || runtime.block_on(remove(root.path(), "uid"));
        let outcome = [canary_survives(&ours, 300), canary_survives(&|| remove_naively(&pod), 100_000)];
        stop.store(true, Ordering::Relaxed);
        outcome
    });
    assert_eq!(outcome, [true, false], "the race must defeat only the naive removal");
}
