//! The denied and the allowed operations of each profile.

use std::{fs::File, os::unix::net::UnixListener, process::Stdio};

use rustix::fs::OFlags;

use super::*;

/// Asserts that each operation fails in `confined`, and succeeds in `control`.
#[track_caller]
fn assert_denied(confined: &mut Subject, control: &mut Subject, operations: &[(&str, PathBuf)]) {
    for (operation, argument) in operations {
        assert!(confined.run(operation, argument).is_err(), "{operation} {argument:?} is allowed");
        assert_eq!(control.run(operation, argument), Ok(()), "{operation} {argument:?} fails without confinement");
    }
}

/// The operations that the seccomp filter denies to every profile and user. `other` is a process of the same user.
fn filtered_operations(files: &Files, other: &Subject) -> (UnixListener, Vec<(&'static str, PathBuf)>) {
    let socket = files.path("volume/socket");
    let listener = UnixListener::bind(&socket).expect("a listener");
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o777)).expect("chmod");

    let pid = PathBuf::from(other.pid().to_string());
    let mut operations = vec![("connect", socket), ("signal", pid.clone()), ("set-owner", pid)];
    operations.extend(["fork", "spawn", "datagram-pair", "netlink"].map(|operation| (operation, PathBuf::new())));
    (listener, operations)
}

fn secret_through_procfs(files: &Files, other: &Subject) -> PathBuf {
    format!("/proc/{}/root{}", other.pid(), files.path("secret").display()).into()
}

fn start_rootless(profile: &str, files: &Files) -> Subject {
    Subject::start(profile, |command| {
        command.env(child::ROOTLESS, files.path(""));
    })
}

#[tokio::test]
async fn worker_cannot_reach_the_host() {
    test_support::require_root!();
    let files = Files::new();
    files.create_device("volume/device");
    let (mut worker, view) = Subject::worker();
    let _code = view.attach(&files.path("code"), Access::ReadOnly).expect("attach");
    let _volume = view.attach(&files.path("volume"), Access::ReadWrite).expect("attach");

    let other = Subject::unconfined();
    let (_listener, mut operations) = filtered_operations(&files, &other);
    operations.extend([
        ("read", files.path("secret")),
        ("read", files.path("volume/../secret")),
        ("read", secret_through_procfs(&files, &other)),
        ("write", files.path("code/file")),
        ("chmod", files.path("code/file")),
        ("write", files.path("beside-the-volume")),
        ("read", files.path("volume/device")),
        ("mknod", files.path("volume/new-device")),
        ("stat", "/proc/self/exe".into()),
        ("stat", "/proc/sys/kernel/core_pattern".into()),
        ("stat", "/sys/kernel".into()),
        ("trace", other.pid().to_string().into()),
        ("unshare", PathBuf::new()),
    ]);
    assert_denied(&mut worker, &mut Subject::unconfined(), &operations);
}

#[tokio::test]
async fn worker_uses_threads_the_network_and_files_of_any_owner() {
    test_support::require_root!();
    let files = Files::new();
    std::os::unix::fs::chown(files.path("volume"), Some(1000), Some(1000)).expect("chown");
    fs::set_permissions(files.path("volume"), fs::Permissions::from_mode(0o700)).expect("chmod");
    let (mut worker, view) = Subject::worker();
    let _volume = view.attach(&files.path("volume"), Access::ReadWrite).expect("attach");

    for operation in ["thread", "use-network", "use-files", "chmod"] {
        assert_eq!(worker.run(operation, files.path("volume")), Ok(()), "{operation}");
    }
    assert_eq!(worker.run("write", "/dev/shm/file"), Ok(()));
}

#[tokio::test]
async fn worker_has_the_probed_layers_and_only_the_capabilities_of_volumes() {
    test_support::require_root!();
    let (worker, _view) = Subject::worker();
    assert_eq!(worker.greeting, "seccomp, mount namespace, PID namespace");
    assert_eq!(Subject::start("probe", |_| {}).greeting, worker.greeting);

    let status = worker.proc_file("status");
    for line in ["CapPrm:\t000000000000001b", "CapBnd:\t000000000000001b", "NoNewPrivs:\t1", "Seccomp:\t2"] {
        assert!(status.contains(line), "no {line} in {status}");
    }
}

#[tokio::test]
async fn worker_reopens_the_hosts_null_device_read_only() {
    test_support::require_root!();
    let worker = Subject::start("worker", |command| {
        command.stderr(Stdio::null());
    });

    let mount = rustix::fs::statvfs(format!("/proc/{}/fd/2", worker.pid())).expect("statvfs");
    assert!(mount.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
}

#[tokio::test]
async fn worker_with_an_open_directory_is_rejected() {
    let worker = Subject::start("worker", |command| {
        command.stderr(File::open(env::temp_dir()).expect("open a directory"));
    });
    assert_eq!(worker.greeting, "failed to confine the process: its descriptor 2 is a directory");
}

#[tokio::test]
async fn descriptor_that_the_parent_leaks_is_closed() {
    let files = tempfile::tempdir().expect("a temporary directory");
    let _leaked = rustix::fs::open(files.path(), OFlags::DIRECTORY, Mode::empty()).expect("open a directory");

    for profile in ["worker", "compiler"] {
        let subject = Subject::start(profile, |_| {});
        assert!(!subject.greeting.starts_with("failed"), "{}", subject.greeting);

        let links = fs::read_dir(format!("/proc/{}/fd", subject.pid())).expect("list the descriptors");
        let targets: Vec<_> =
            links.map(|link| fs::read_link(link.expect("an entry").path()).expect("a link")).collect();
        assert!(!targets.contains(&files.path().to_owned()), "the {profile} has {targets:?}");
    }
}

#[tokio::test]
async fn rootless_worker_is_limited_by_seccomp_and_landlock() {
    test_support::require_root!();
    let files = Files::new();
    let mut worker = start_rootless("worker", &files);
    let mut control = start_rootless("none", &files);
    let other = start_rootless("none", &files);
    // The parent of this worker is root, and has created a PID namespace.
    assert_eq!(worker.greeting.replace(", PID namespace", ""), start_rootless("probe", &files).greeting);

    for operation in ["thread", "use-network", "use-files"] {
        assert_eq!(worker.run(operation, files.path("volume")), Ok(()), "{operation}");
    }
    assert_eq!(worker.run("read", files.path("code/file")), Ok(()));
    let (_listener, operations) = filtered_operations(&files, &other);
    assert_denied(&mut worker, &mut control, &operations);

    test_support::require_kernel!(worker.greeting.contains("Landlock"), "requires Landlock");
    let operations = [
        ("read", files.path("secret")),
        ("read", files.path("volume/../secret")),
        ("read", secret_through_procfs(&files, &other)),
        ("write", files.path("code/file")),
    ];
    assert_denied(&mut worker, &mut control, &operations);
}

#[tokio::test]
async fn compiler_has_only_threads_and_its_descriptors() {
    test_support::require_root!();
    let files = Files::new();
    let mut compiler = Subject::start("compiler", |_| {});
    assert_eq!(compiler.run("thread", ""), Ok(()));

    let other = Subject::unconfined();
    let (_listener, mut operations) = filtered_operations(&files, &other);
    operations.extend(["stat", "read", "write", "chmod"].map(|operation| (operation, files.path("secret"))));
    operations.extend([("udp", PathBuf::new()), ("trace", other.pid().to_string().into())]);
    assert_denied(&mut compiler, &mut Subject::unconfined(), &operations);
}
