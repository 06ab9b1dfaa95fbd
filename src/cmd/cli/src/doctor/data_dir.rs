//! Checks of the data directory and its file system.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use agent::DataDir;
use fs_utils::data_dir;
use kubelet::{EvictionSettings, FileSystem, Signal};
use rustix::fs::{Access, AtFlags, CWD};

use super::{
    installation::Installation,
    report::{Report, Status},
};

const CHECK: &str = "data-dir";
/// With less, the store cannot compact or reserve its ballast.
const FREE_BYTES_MIN: i64 = 256 << 20;
/// Magic numbers from `linux/magic.h`.
const TMPFS: u32 = 0x0102_1994;
/// File systems that cannot be the upper directory of an overlay.
const NO_OVERLAY: [(u32, &str); 4] =
    [(0x794c_7630, "overlayfs"), (0x6969, "NFS"), (0x4d44, "FAT"), (0x2011_bab0, "exFAT")];

pub fn check(installation: &Installation, report: &mut Report) {
    let dir = std::path::absolute(&installation.data_dir).unwrap_or_else(|_| installation.data_dir.clone());
    // A directory that start-up will create is on the file system of its closest ancestor.
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(&dir);

    if let Some(Err(error)) = installation.node_dir().map(|dir| DataDir::check_path(&dir)) {
        report.add_error(CHECK, Status::Fail, &error);
    }
    check_access(existing, report);
    check_file_system(installation, existing, report);
    check_modes(installation, &dir, report);
    report.otherwise_ok(CHECK, format!("{}{}", dir.display(), if existing == dir { "" } else { " will be created" }));

    super::sync_latency::check(existing, report);

    let eviction = installation.node.as_ref().and_then(|node| node.eviction.read().ok()).map(|(eviction, _)| eviction);
    match FileSystem::of(existing) {
        Ok(file_system) => check_space(&file_system, eviction.as_ref(), report),
        Err(error) => report.skip("disk-space", format!("failed to measure {}: {error}", existing.display())),
    }
}

fn check_access(path: &Path, report: &mut Report) {
    let access = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
    if !path.is_dir() {
        report
            .add(CHECK, Status::Fail, format!("{} is not a directory", path.display()))
            .fix("choose another --data-dir");
    } else if let Err(error) = rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS) {
        report
            .add(CHECK, Status::Fail, format!("{} is not writable: {error}", path.display()))
            .fix("run as the directory's owner, mount it read-write, or choose another --data-dir");
    }
}

fn check_file_system(installation: &Installation, path: &Path, report: &mut Report) {
    if fs_utils::filesystem::is_noexec(path) && installation.node.is_some() {
        let effect = "Wasm code stays in RAM and Linux containers cannot execute files in volumes";
        report
            .add(CHECK, Status::Warn, format!("{} is mounted noexec, so {effect}", path.display()))
            .fix("remount it with exec, or choose another --data-dir");
    }

    let magic = rustix::fs::statfs(path).map_or(0, |stat| stat.f_type as u32);
    if magic == TMPFS {
        report
            .add(CHECK, Status::Warn, format!("{} is a tmpfs, so a reboot deletes all state", path.display()))
            .fix("choose a --data-dir on a disk");
    }
    if let Some((_, name)) = NO_OVERLAY.iter().find(|(known, _)| *known == magic)
        && installation.runs_linux_containers()
    {
        report
            .add(CHECK, Status::Warn, format!("{} is on {name}, which cannot hold Linux containers", path.display()))
            .fix("choose a --data-dir on ext4, btrfs, or xfs with ftype=1");
    }
}

fn check_modes(installation: &Installation, dir: &Path, report: &mut Report) {
    let mode = |path: &Path| fs::metadata(path).map_or(0, |data| data.mode());
    // The sticky bit keeps others from replacing entries.
    if mode(dir) & 0o1002 == 0o002 {
        report
            .add(CHECK, Status::Warn, format!("every user can write to {}", dir.display()))
            .fix(format!("chmod o-w {}", dir.display()));
    }

    let node_keys = installation.node_dir().map(|dir| agent::Identity::key_file(&dir));
    let secrets: [Option<PathBuf>; 3] =
        [Some(dir.join(data_dir::ADMIN_KUBECONFIG)), Some(dir.join("server/pki")), node_keys];
    for path in secrets.into_iter().flatten() {
        let is_reachable = path.ancestors().skip(1).all(|parent| !parent.is_dir() || mode(parent) & 0o001 != 0);
        if is_reachable && mode(&path) & 0o006 != 0 {
            report
                .add(CHECK, Status::Warn, format!("every user can access the credentials in {}", path.display()))
                .fix(format!("chmod -R o-rwx {}", path.display()));
        }
    }
}

fn check_space(file_system: &FileSystem, eviction: Option<&EvictionSettings>, report: &mut Report) {
    const FIX: &str = "free space on the data directory's file system; `coracle image list` shows the images";
    let FileSystem { space, inodes } = file_system;
    let message = format!("{}Mi of {}Mi are free", space.available >> 20, space.capacity >> 20);

    for (signal, measured) in [(Signal::NodeFs, space), (Signal::NodeFsInodes, inodes)] {
        let threshold = eviction.map_or(0, |eviction| eviction.reserved(signal, measured.capacity.unsigned_abs()));
        if measured.capacity > 0 && measured.available.unsigned_abs() < threshold.max(1) {
            let cause = format!(
                "{} is {}, below the eviction threshold",
                signal.name(),
                signal.format_quantity(measured.available)
            );
            return report.add("disk-space", Status::Fail, format!("{message}, and {cause}")).fix(FIX);
        }
    }

    if space.available < FREE_BYTES_MIN {
        report.add("disk-space", Status::Warn, &message).fix(FIX);
    }
    report.otherwise_ok("disk-space", message);
}
