use std::os::unix::fs::symlink;

use mount_utils::subpath::subpath_host_path;
use runtime_ipc::deferred_files::DeferredVolumes;
use tempfile::TempDir;

use super::*;
use crate::supervisor::Unconfined;

struct Host(TempDir);

impl Host {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn dir(&self, name: &str) -> PathBuf {
        fs::create_dir_all(self.path(name)).expect("create a directory");
        self.path(name)
    }

    fn file(&self, name: &str, content: &str) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create the parent");
        fs::write(&path, content).expect("write a file");
        path
    }

    fn content(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("read a file")
    }

    fn filesystem(&self, mounts: &[Mount], read_only_root: bool, eager: bool) -> Result<Filesystem, MountError> {
        let dir = self.path("container");
        let image = self.dir("image");
        let image_files = Some(image.as_path());
        let deferred = &Arc::default();
        let working_dir = "/app";
        Filesystem::new(FilesystemSpec {
            dir: &dir,
            supervisor: &Unconfined::shared(),
            quota: &unlimited(),
            image_files,
            durable_root: None,
            read_only_root,
            mounts,
            devices: &[],
            deferred,
            working_dir,
            eager,
        })
    }
}

fn unlimited() -> Arc<DiskQuota> {
    disk_quota::NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new())
}

fn read_only(host: PathBuf, container: &str) -> Mount {
    Mount { host, container: container.to_owned(), read_only: true }
}

fn writable(host: PathBuf, container: &str) -> Mount {
    Mount { read_only: false, ..read_only(host, container) }
}

fn preopens(filesystem: &Filesystem) -> Vec<&str> {
    filesystem.preopens.iter().map(|preopen| preopen.mount.container.as_str()).collect()
}

fn read(filesystem: &Filesystem, path: &str) -> io::Result<String> {
    filesystem.read(Path::new(path), 100).map(|bytes| String::from_utf8(bytes).expect("UTF-8"))
}

#[test]
fn directories_are_preopened_and_files_are_placed_in_the_root() {
    let host = Host::new();
    let mounts = [
        read_only(host.dir("data"), "/var/data/"),
        writable(host.file("message", ""), "/dev/termination-log"),
        read_only(host.file("secret", "original"), "/etc/secret"),
    ];
    let filesystem = host.filesystem(&mounts, false, true).expect("a file system");
    assert_eq!(preopens(&filesystem), ["/", "/var/data"]);
    for dir in ["var/data", "tmp", "app"] {
        assert!(host.path("container/root").join(dir).is_dir(), "{dir}");
    }

    host.file("container/root/dev/termination-log", "bye");
    host.file("container/root/etc/secret", "changed");
    assert_eq!([host.content("message"), host.content("secret")], ["bye", "original"]);
}

#[test]
fn invalid_mounts_are_rejected() {
    let host = Host::new();
    let volume = host.dir("volume");
    let file = host.file("file", "");
    let new = |mounts: &[Mount]| host.filesystem(mounts, false, true);

    assert!(matches!(new(&[read_only(host.path("missing"), "/x")]), Err(MountError::Source { .. })));
    assert!(matches!(new(&[read_only(volume.clone(), "x/y")]), Err(MountError::Path { .. })));
    assert!(matches!(new(&[read_only(volume.clone(), "/x/../y")]), Err(MountError::Path { .. })));
    assert!(matches!(new(&[read_only(file.clone(), "/")]), Err(MountError::Source { .. })));
    let nested = [read_only(volume, "/data"), read_only(file, "/data/sub/file")];
    assert!(matches!(new(&nested), Err(MountError::FileInMount { .. })));
}

#[test]
fn file_in_a_volume_is_accepted_only_if_the_volume_has_its_content() {
    for (copy, is_accepted) in [("inner", true), ("", false)] {
        let host = Host::new();
        host.file("volume/file", copy);
        let mounts = [read_only(host.path("volume"), "/data"), read_only(host.file("source", "inner"), "/data/file")];
        assert_eq!(host.filesystem(&mounts, false, true).is_ok(), is_accepted, "{copy:?}");
    }
}

#[test]
fn volume_at_the_root_keeps_the_termination_log_and_hosts_file() {
    let host = Host::new();
    host.file("volume/etc/motd", "hello");
    let mounts = [
        writable(host.path("volume"), "/"),
        writable(host.file("message", ""), "/dev/termination-log"),
        writable(host.file("hosts", "127.0.0.1 me"), HOSTS),
    ];
    let filesystem = host.filesystem(&mounts, false, true).expect("a file system");

    assert_eq!(preopens(&filesystem), ["/", "/dev"]);
    host.file("container/dev/termination-log", "bye");
    assert_eq!(host.content("message"), "bye");
    assert_eq!(read(&filesystem, "/etc/motd").expect("the volume's file"), "hello");
    assert_eq!(read(&filesystem, HOSTS).expect("the hosts file"), "127.0.0.1 me");
}

#[test]
fn durable_root_keeps_its_files_and_gets_devices_and_mounts_without_following_its_symlinks() {
    let host = Host::new();
    host.file("volume/files/notes", "milk");
    host.file("image/code", "");
    symlink(host.dir("outside"), host.path("volume/files/etc")).expect("a symlink");
    let root = subpath_host_path(&host.path("volume"), Path::new("files"));

    let filesystem = Filesystem::new(FilesystemSpec {
        dir: &host.path("container"),
        supervisor: &Unconfined::shared(),
        quota: &unlimited(),
        image_files: Some(&host.path("image")),
        durable_root: Some(&root),
        read_only_root: false,
        mounts: &[read_only(host.file("hosts", "names"), HOSTS)],
        devices: &[],
        deferred: &Arc::default(),
        working_dir: "",
        eager: true,
    })
    .expect("a file system");

    assert_eq!(preopens(&filesystem), ["/"]);
    assert_eq!([host.content("volume/files/notes"), host.content("volume/files/etc/hosts")], ["milk", "names"]);
    assert!(filesystem.device_dir(&fs::File::open(&root).expect("the root"), "dev/null").is_some());
    assert!(!host.path("outside/hosts").exists() && !host.path("volume/files/code").exists());
}

#[test]
fn read_only_root_covers_tmp_but_not_the_termination_log() {
    let host = Host::new();
    let mounts = [writable(host.file("message", ""), "/dev/termination-log")];
    let filesystem = host.filesystem(&mounts, true, true).expect("a file system");

    let is_read_only = |path| filesystem.resolve(Path::new(path)).expect(path).read_only;
    assert!(is_read_only("/tmp/x"));
    assert!(!is_read_only("/dev/termination-log"));
}

#[test]
fn lazy_file_system_is_readable_without_being_populated() {
    let host = Host::new();
    host.file("image/app/config", "image");
    host.file("volume/key", "volume");
    let mounts = [read_only(host.path("volume"), "/data"), read_only(host.file("ca", "file"), "/certs/ca.pem")];
    let filesystem = host.filesystem(&mounts, false, false).expect("a file system");

    filesystem.configure_wasi(&mut WasiCtxBuilder::new(), false).expect("configure WASI");
    for (path, content) in [("config", "image"), ("../data/key", "volume"), ("/certs/ca.pem", "file")] {
        assert_eq!(read(&filesystem, path).expect(path), content);
    }
    filesystem.open_dir(Path::new("/data")).expect("open the volume");
    let missing = filesystem.open_dir(Path::new("/etc/ssl")).expect_err("no such directory");
    assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    assert!(!host.path("container").exists());

    let certs = filesystem.open_dir(Path::new("/certs")).expect("open the parent of a mounted file");
    assert!(proc_fd_path(&certs).join("ca.pem").is_file());
}

#[test]
fn symlinks_do_not_lead_to_host_files() {
    let host = Host::new();
    let outside = host.dir("outside");
    let secret = host.file("secret", "host");
    for (target, link) in [(&outside, "dev"), (&outside, "tmp"), (&outside, "app"), (&secret, "link")] {
        symlink(target, host.dir("image").join(link)).expect("create a symlink");
    }
    symlink("../secret", host.dir("volume").join("link")).expect("create a symlink");
    symlink("../outside", host.path("volume/dir")).expect("create a symlink");
    let mounts = [writable(host.file("message", ""), "/dev/message"), writable(host.path("volume"), "/dev/data")];

    for eager in [false, true] {
        let filesystem = host.filesystem(&mounts, false, eager).expect("a file system");
        assert!(read(&filesystem, "/link").is_err());
        assert!(read(&filesystem, "/dev/data/link").is_err());
        assert!(filesystem.open_dir(Path::new("/dev/data/dir")).is_err());
    }
    assert!(host.path("container/root/dev/message").is_file());
    assert_eq!(fs::read_dir(&outside).expect("list the directory").count(), 0);
}

#[test]
fn subpath_replaced_by_a_symlink_is_not_mounted() {
    let host = Host::new();
    host.file("secret", "host");
    symlink("../secret", host.dir("volume").join("part")).expect("create a symlink");

    let mounts = [read_only(subpath_host_path(&host.path("volume"), Path::new("part")), "/part")];
    assert!(host.filesystem(&mounts, false, true).is_err());
    assert!(read(&host.filesystem(&mounts, false, false).expect("a lazy file system"), "/part").is_err());

    // A plain host path is trusted, and may be a symlink.
    host.filesystem(&[read_only(host.path("volume/part"), "/part")], false, true).expect("a file system");
    assert_eq!(host.content("container/root/part"), "host");
}

#[test]
fn host_reads_of_deferred_files_create_nothing_and_need_no_kubelet() {
    let host = Host::new();
    let mounts = [read_only(host.path("pod/hosts"), HOSTS), read_only(host.path("pod/token"), SERVICE_ACCOUNT_DIR)];
    let volumes = DeferredVolumes::new(host.path("no.sock"), vec![SERVICE_ACCOUNT_DIR.into()], Some("PEM".into()));
    let deferred = &Arc::new(DeferredFiles { files: vec![(HOSTS.into(), "names".into())], volumes: Some(volumes) });
    let dir = &host.path("container");
    let mounts = &mounts;
    let spec = FilesystemSpec {
        dir,
        supervisor: &Unconfined::shared(),
        quota: &unlimited(),
        image_files: None,
        durable_root: None,
        read_only_root: false,
        mounts,
        devices: &[],
        deferred,
        working_dir: "",
        eager: true,
    };
    assert!(matches!(Filesystem::new(spec), Err(MountError::Deferred(_))));

    let filesystem = Filesystem::new(FilesystemSpec { eager: false, ..spec }).expect("a file system");
    let ca = Path::new(SERVICE_ACCOUNT_DIR).join("ca.crt");
    assert_eq!(filesystem.read(Path::new(HOSTS), 100).expect("the hosts file"), b"names");
    assert_eq!(filesystem.read(&ca, 100).expect("the CA"), b"PEM");
    assert_eq!(fs::read_dir(host.0.path()).expect("a directory").count(), 0);

    filesystem.resolve(Path::new(HOSTS)).expect("exec needs no kubelet for the root");
    assert_eq!([host.content("pod/hosts"), host.content("container/root/etc/hosts")], ["names", "names"]);
    let error = filesystem.resolve(&ca).expect_err("exec needs the kubelet for a volume");
    assert!(error.to_string().contains("the kubelet is unreachable"), "{error}");
}

#[test]
fn path_from_a_directory_of_the_root_enters_the_deepest_mount() {
    use super::redirect::Intent::{Change, Lookup};

    let host = Host::new();
    let mounts = [writable(host.dir("outer"), "/var/data"), read_only(host.dir("inner"), "/var/data/inner")];
    let filesystem = host.filesystem(&mounts, false, true).expect("a file system");

    for (dir, path, intent, expected) in [
        ("", "var/data/key", Change, Some((1, "key"))),
        ("", "./var/data/inner/a/b", Lookup, Some((2, "a/b"))),
        ("var", "data/", Lookup, Some((1, ""))),
        ("var", "data", Change, None),
        ("var", "database", Lookup, None),
        ("var", "data/../log", Lookup, None),
        ("app", "data/key", Lookup, None),
    ] {
        let dir = fs::File::open(host.path("container/root").join(dir)).expect("open a directory");
        assert_eq!(filesystem.find_mount(&dir, path, intent), expected, "{path}");
    }
}
