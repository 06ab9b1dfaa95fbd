//! Attachments, as a worker sees them.

use std::{collections::BTreeMap, env::consts::ARCH, os::unix::fs::symlink};

use mount_utils::subpath::subpath_host_path;
use nix::libc;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use super::*;

#[tokio::test]
async fn path_is_detached_with_its_last_reference() {
    test_support::require_root!();
    let files = Files::new();
    let (mut worker, view) = Subject::worker();
    let before = worker.mount_points();
    assert!(before.iter().all(|path| path == Path::new("/") || path.starts_with("/dev") || path.starts_with("/proc")));

    let first = view.attach(&files.path("volume"), Access::ReadOnly).expect("attach");
    let second = view.attach(&files.path("volume"), Access::ReadOnly).expect("attach");
    assert_eq!(worker.mount_points().len(), before.len() + 1);
    drop(first);
    assert_eq!(worker.run("read", files.path("volume/file")), Ok(()));

    drop(second);
    assert_eq!(worker.run("stat", files.path("")), Err(Errno::NOENT));
    assert_eq!(worker.mount_points(), before);
}

#[tokio::test]
async fn path_has_the_widest_access_of_its_references() {
    test_support::require_root!();
    let files = Files::new();
    let (mut worker, view) = Subject::worker();

    let reader = view.attach(&files.path("volume"), Access::ReadOnly).expect("attach");
    assert_eq!(worker.run("write", files.path("volume/file")), Err(Errno::ROFS));
    let writer = view.attach(&files.path("volume"), Access::ReadWrite).expect("attach");
    assert_eq!(worker.run("write", files.path("volume/file")), Ok(()));

    drop((reader, writer));
    assert_eq!(worker.run("stat", files.path("volume")), Err(Errno::NOENT));
}

#[tokio::test]
async fn writable_path_in_a_read_only_one_works_in_either_order() {
    test_support::require_root!();
    let files = Files::new();
    let (mut worker, view) = Subject::worker();
    let before = worker.mount_points();

    let outer = ("", Access::ReadOnly);
    let inner = ("volume", Access::ReadWrite);
    for order in [[outer, inner], [inner, outer]] {
        let attachments = order.map(|(name, access)| view.attach(&files.path(name), access).expect("attach"));
        assert_eq!(worker.run("write", files.path("volume/file")), Ok(()));
        assert_eq!(worker.run("write", files.path("code/file")), Err(Errno::ROFS));

        drop(attachments);
        assert_eq!(worker.mount_points(), before);
    }
}

#[tokio::test]
async fn planted_symlink_is_not_followed() {
    test_support::require_root!();
    let files = Files::new();
    symlink(files.path("code"), files.path("volume/link")).expect("a symlink");
    let (mut worker, view) = Subject::worker();

    let subpath = subpath_host_path(&files.path("volume"), Path::new("link"));
    assert!(view.attach(&subpath, Access::ReadWrite).is_err());
    assert!(view.attach(&files.path("volume/../code"), Access::ReadWrite).is_err());

    let _volume = view.attach(&files.path("volume"), Access::ReadWrite).expect("attach");
    let _link = view.attach(&files.path("volume/link"), Access::ReadWrite).expect("attach");
    assert_eq!(worker.run("read", files.path("volume/link/file")), Err(Errno::NOENT));
}

#[tokio::test]
async fn submounts_propagate_only_to_the_worker() {
    test_support::require_root!();
    let files = Files::new();
    files.mount("volume/early");
    files.create("volume/early/file");
    let (mut worker, view) = Subject::worker();

    let volume = view.attach(&files.path("volume"), Access::ReadOnly).expect("attach");
    assert_eq!(worker.run("read", files.path("volume/early/file")), Ok(()));
    assert_eq!(worker.run("write", files.path("volume/early/file")), Err(Errno::ROFS));
    files.mount("volume/late");
    files.create("volume/late/file");
    assert_eq!(worker.run("read", files.path("volume/late/file")), Ok(()));

    drop(volume);
    assert!(files.path("volume/early/file").exists() && files.path("volume/late/file").exists());
}

#[tokio::test]
async fn submounts_are_read_only_without_mount_setattr() {
    test_support::require_root!();
    let files = Files::new();
    files.mount("volume/inner");
    files.create("volume/inner/file");

    // This thread and its children behave as on Linux 5.10.
    let syscalls = BTreeMap::from([(libc::SYS_mount_setattr, Vec::new())]);
    let missing = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let filter = SeccompFilter::new(syscalls, SeccompAction::Allow, missing, ARCH.try_into().expect("a known CPU"));
    seccompiler::apply_filter(&BpfProgram::try_from(filter.expect("a filter")).expect("a program")).expect("install");
    let (mut worker, view) = Subject::worker();

    let volume = view.attach(&files.path("volume"), Access::ReadOnly).expect("attach");
    assert_eq!(worker.run("read", files.path("volume/inner/file")), Ok(()));
    assert_eq!(worker.run("write", files.path("volume/inner/file")), Err(Errno::ROFS));

    drop(volume);
    fs::write(files.path("volume/inner/file"), "").expect("the host's mount is still there, and writable");
}

#[tokio::test]
async fn replaced_device_is_attached_again() {
    test_support::require_root!();
    let files = Files::new();
    let (mut worker, view) = Subject::worker();
    let _regular = view.attach(&files.path("secret"), Access::ReadOnly).expect("attach");
    assert_eq!(worker.run("write", files.path("secret")), Err(Errno::ROFS));

    fs::remove_file(files.path("secret")).expect("remove the file");
    files.create_device("secret");
    let _device = view.attach(&files.path("secret"), Access::ReadOnly).expect("attach");

    assert_eq!(worker.run("write", files.path("secret")), Ok(()));
    assert_eq!(worker.run("chmod", files.path("secret")), Err(Errno::ROFS));
}

#[tokio::test]
async fn root_of_the_host_has_another_path() {
    test_support::require_root!();
    let files = Files::new();
    let (mut worker, view) = Subject::worker();

    let _root = view.attach(Path::new("/"), Access::ReadOnly).expect("attach");

    let secret = files.path("secret");
    let visible = MountView::path_of(Path::new("/")).join(secret.strip_prefix("/").expect("an absolute path"));
    assert_eq!(worker.run("read", visible), Ok(()));
}

#[tokio::test]
async fn unconfined_process_has_no_view() {
    let process = Subject::unconfined();
    assert!(MountView::open(process.pid()).is_err());
}
