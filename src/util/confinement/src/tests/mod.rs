//! Runs native code under each profile, in a copy of the test binary.

mod child;
mod mount_view;
mod profiles;

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    os::{
        fd::OwnedFd,
        unix::{fs::PermissionsExt, net::UnixStream},
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{CWD, FileType, Mode, makedev, mknodat},
    io::Errno,
    mount::MountFlags,
};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{Access, MountView};

/// This runs before `main`, because the test harness is multi-threaded.
#[used]
#[unsafe(link_section = ".init_array")]
static MAYBE_RUN_CHILD: extern "C" fn() = maybe_run_child;

extern "C" fn maybe_run_child() {
    if let Ok(profile) = env::var(child::PROFILE) {
        child::run(&profile);
        std::process::exit(0);
    }

    // SAFETY: no thread has been started yet.
    unsafe { test_support::enter_shared_mount_namespace() };
}

/// A process that performs the operations of [`child`] on request.
struct Subject {
    child: Child,
    socket: BufReader<UnixStream>,
    /// Its layers, or the reason for which it has not been confined.
    greeting: String,
}

impl Subject {
    fn start(profile: &str, configure: impl FnOnce(&mut Command)) -> Self {
        let (ours, theirs) = UnixStream::pair().expect("a socket pair");
        let theirs = OwnedFd::from(theirs);
        let mut command = Command::new("/proc/self/exe");
        command.env(child::PROFILE, profile).kill_on_drop(true);
        command.stdin(theirs.try_clone().expect("a descriptor")).stdout(theirs);
        configure(&mut command);
        let child = if profile == "worker" { crate::spawn(&mut command) } else { command.spawn() };
        drop(command);

        let mut subject =
            Self { child: child.expect("a child"), socket: BufReader::new(ours), greeting: String::new() };
        subject.greeting = subject.read_line();
        subject
    }

    fn unconfined() -> Self {
        Self::start("none", |_| {})
    }

    fn worker() -> (Self, MountView) {
        let worker = Self::start("worker", |_| {});
        let view = MountView::open(worker.pid()).unwrap_or_else(|error| panic!("{error}; {}", worker.greeting));
        (worker, view)
    }

    fn pid(&self) -> u32 {
        self.child.id().expect("a running child")
    }

    fn run(&mut self, operation: &str, argument: impl AsRef<Path>) -> Result<(), Errno> {
        writeln!(self.socket.get_mut(), "{operation} {}", argument.as_ref().display()).expect("send a request");
        match self.read_line().parse().expect("an errno") {
            0 => Ok(()),
            code => Err(Errno::from_raw_os_error(code)),
        }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.socket.read_line(&mut line).expect("read a response");
        line.trim_end().to_owned()
    }

    fn proc_file(&self, name: &str) -> String {
        fs::read_to_string(format!("/proc/{}/{name}", self.pid())).expect("read procfs")
    }

    fn mount_points(&self) -> Vec<PathBuf> {
        let table = mount_utils::mounts::parse_table(self.proc_file("mountinfo").as_bytes());
        table.into_iter().map(|mount| mount.mount_point).collect()
    }
}

/// A tmpfs with `secret`, `code/file` and `volume/file`, which every user may change.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(tempfile::tempdir().expect("a temporary directory"));
        files.mount("");
        for name in ["secret", "code/file", "volume/file"] {
            files.create(name);
        }
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn create(&self, name: &str) {
        let path = self.path(name);
        let dir = path.parent().expect("a parent");
        fs::create_dir_all(dir).expect("create a directory");
        fs::write(&path, name).expect("write a file");
        for path in [dir, &path] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o777)).expect("chmod");
        }
    }

    /// Creates a node of `/dev/null`.
    fn create_device(&self, name: &str) {
        mknodat(CWD, self.path(name), FileType::CharacterDevice, Mode::RWXU, makedev(1, 3)).expect("mknod");
    }

    fn mount(&self, name: &str) {
        fs::create_dir_all(self.path(name)).expect("create a mount point");
        rustix::mount::mount("tmpfs", self.path(name), "tmpfs", MountFlags::empty(), c"").expect("mount a tmpfs");
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = mount_utils::mounts::unmount_under(self.0.path());
    }
}
