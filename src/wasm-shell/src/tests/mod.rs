//! Runs commands against real directories. The only fake is the Wasm program.

mod shell;
mod tar;
mod terminal;
mod tools;

use std::{
    fs, io,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
};

use disk_quota::{DiskQuota, NodeDisks};
use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use futures::{FutureExt, future::LocalBoxFuture};
use tempfile::TempDir;

use crate::{Command, Host, Input, LookupError, ResolvedPath, Stdio, stdio::pipe};

/// A container with a writable `root`, a read-only mount at `/ro`, and a program that upper-cases its input.
/// The program is named `upper`, and also like the tool `test`.
struct Container(TempDir, Arc<DiskQuota>);

impl Host for Container {
    fn resolve(&self, path: &Path) -> io::Result<ResolvedPath> {
        let read_only = path.starts_with("/ro");
        let (dir, mount_point) = if read_only { ("ro", "/ro") } else { ("root", "/") };
        Ok(ResolvedPath {
            root: ConfinedDir::open(&self.path(dir), Symlinks::Beneath)?,
            relative: path.strip_prefix(mount_point).expect("an absolute path").to_owned(),
            read_only,
            is_mount_point: path == Path::new(mount_point),
        })
    }

    fn disk_quota(&self) -> &Arc<DiskQuota> {
        &self.1
    }

    fn has_program(&self, command: &Command) -> bool {
        matches!(command.name(), "upper" | "test" | "/bin/test")
    }

    fn run_program(&self, command: Command) -> LocalBoxFuture<'_, io::Result<i32>> {
        async move {
            let input = command.stdio.stdin.read_all(1000).await?;
            command.stdio.stdout.send(input.to_ascii_uppercase()).await?;
            Ok(command.var("CODE").map_or(0, |code| code.parse().expect("an exit code")))
        }
        .boxed_local()
    }
}

#[derive(Debug)]
struct Finished {
    code: i32,
    stdout: Vec<u8>,
    stderr: String,
}

impl Container {
    fn new() -> Rc<Self> {
        let quota = NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new());
        let container = Self(tempfile::tempdir().expect("a temporary directory"), quota);
        for dir in ["root/ro", "root/tmp", "ro", "outside"] {
            fs::create_dir_all(container.path(dir)).expect("create a directory");
        }
        container.write("ro/config", "fixed\n");
        container.write("outside/secret", "secret\n");
        Rc::new(container)
    }

    fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create the parent");
        fs::write(path, content).expect("write a file");
    }

    fn symlink(&self, target: impl AsRef<Path>, path: &str) {
        std::os::unix::fs::symlink(target, self.path(path)).expect("create a symlink");
    }

    /// Asserts that nothing outside the writable root has changed.
    fn assert_confined(&self) {
        for (dir, name, content) in [("ro", "config", "fixed\n"), ("outside", "secret", "secret\n")] {
            assert_eq!(fs::read_dir(self.path(dir)).expect("list a directory").count(), 1, "{dir}");
            assert_eq!(fs::read_to_string(self.path(dir).join(name)).expect("read a file"), content);
        }
    }

    fn try_run(self: &Rc<Self>, args: &[&str], input: &[u8]) -> Result<Finished, LookupError> {
        let ((stdout_reader, stdout), (stderr_reader, stderr)) = (pipe(), pipe());
        let stdio = Stdio { stdin: Input::new(io::Cursor::new(input.to_vec())), stdout, stderr };
        let run = crate::run(self.clone(), command(args, stdio), false);

        let (code, stdout, stderr) =
            block_on(futures::future::join3(run, stdout_reader.read_all(1 << 26), stderr_reader.read_all(1 << 26)));
        let stderr = String::from_utf8(stderr.expect("read stderr")).expect("UTF-8");
        Ok(Finished { code: code?, stdout: stdout.expect("read stdout"), stderr })
    }

    fn run(self: &Rc<Self>, args: &[&str], input: &[u8]) -> Finished {
        self.try_run(args, input).expect("the command exists")
    }

    /// Asserts that `script` succeeds and prints `expected`.
    #[track_caller]
    fn check(self: &Rc<Self>, script: &str, expected: &str) {
        let Finished { code, stdout, stderr } = self.run(&["sh", "-c", script], b"");
        assert_eq!((code, &*String::from_utf8_lossy(&stdout), &*stderr), (0, expected, ""), "{script}");
    }

    /// Asserts that `script` exits with `code` and an error that contains `message`, and prints nothing else.
    #[track_caller]
    fn check_error(self: &Rc<Self>, script: &str, code: i32, message: &str) {
        let finished = self.run(&["sh", "-c", script], b"");
        let is_expected = finished.code == code && finished.stderr.contains(message) && finished.stdout.is_empty();
        assert!(is_expected, "{script:.200}: {finished:?}");
    }
}

fn command(args: &[&str], stdio: Stdio) -> Command {
    Command {
        args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        env: vec![("GREETING".to_owned(), "hello  world".to_owned())],
        working_dir: "/tmp".into(),
        stdio,
    }
}

/// The clock is paused, so a deadlock fails at once and `sleep` takes no time.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let limited = async { tokio::time::timeout(std::time::Duration::from_secs(3600), future).await };
    runtime.expect("a runtime").block_on(limited).expect("no deadlock")
}

fn proptest_config(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(1);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
