//! One life of the whole server. Its keys, identity and store share the disk that loses power, including during the
//! first start.
//!
//! Every tenth life is of this kind.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::mpsc,
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::StdRng};

use crate::{
    disk::{Disk, Loss},
    life::{Event, Failure, Tally, forward_stdout, random, save_disk},
    mount::{Mount, SyncBehavior},
    power::{Cut, Power},
};

/// A server that takes this long to start or exit is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The power is cut within this many mutating file system calls.
const MAX_CALLS: u64 = 700;
/// The power is cut after this many writes at the latest, because each one spawns kubectl.
const WRITES: u32 = 10;
/// The name prefix of the workload's objects.
const NAME_PREFIX: &str = "configmap/cut-";

/// The parameters of a life.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed for all random choices.
    pub seed: u64,
    /// The index of the life, which is mixed into the seed.
    pub life: u64,
    /// The number of starts with a random crash point. One more start verifies the last recovery.
    pub cuts: u64,
    /// Path to the `coracle` binary.
    pub coracle: PathBuf,
    /// Path to the `kubectl` binary.
    pub kubectl: PathBuf,
}

struct Life<'a> {
    plan: &'a Plan,
    dir: tempfile::TempDir,
    tally: Tally,
    /// The cluster's CA certificate, once a client has seen it.
    ca: Option<String>,
    /// The ID of a join token that the server issued.
    token: Option<String>,
    /// The objects that must exist.
    confirmed: BTreeSet<String>,
    /// The objects whose creation was requested, which may exist.
    requested: BTreeSet<String>,
}

/// How a start ended.
enum End {
    /// The power was cut.
    Cut,
    /// Only the process was killed.
    Killed,
}

/// Runs one life of the server.
///
/// # Errors
/// Returns the first violation or harness error.
pub fn run_life(plan: &Plan) -> Result<Tally, Box<Failure>> {
    let mut random = random(plan.seed, plan.life);
    let mut life = Life {
        plan,
        dir: tempfile::tempdir().expect("failed to create a directory for the mount point"),
        tally: Tally::default(),
        ca: None,
        token: None,
        confirmed: BTreeSet::new(),
        requested: BTreeSet::new(),
    };

    let mut disk = Disk::default();
    let mut losses = Vec::new();
    for number in 0..=plan.cuts {
        let cut = (number < plan.cuts).then(|| Cut::random(MAX_CALLS, &mut random));
        let loss = Loss::random(&mut random);
        let killed = random.random_bool(0.7);
        let before = disk.clone();
        match life.run(number, cut, killed, disk) {
            Ok((after, end)) => {
                disk = after;
                life.count(&end);
                if matches!(end, End::Cut) {
                    life.apply_loss(&mut disk, loss, &mut random);
                    losses.push(loss);
                }
            }
            Err(message) => {
                return Err(Box::new(Failure {
                    seed: plan.seed,
                    life: plan.life,
                    start: number,
                    message,
                    stderr: fs::read_to_string(life.dir.path().join("stderr")).unwrap_or_default(),
                    disk: save_disk(&before, &format!("power-cuts-{}-{}-{number}", plan.seed, plan.life)),
                    losses: losses.into_iter().rev().take(5).collect(),
                }));
            }
        }
    }

    life.tally.acknowledged = life.confirmed.len() as u64;
    Ok(life.tally)
}

impl Life<'_> {
    fn count(&mut self, end: &End) {
        match end {
            End::Cut => self.tally.cuts += 1,
            End::Killed => self.tally.kills += 1,
        }
    }

    fn apply_loss(&mut self, disk: &mut Disk, loss: Loss, random: &mut StdRng) {
        let unsynced = disk.cut(loss, random);
        self.tally.losses += u64::from(unsynced != (0, 0) && loss != Loss::Nothing);
    }

    /// Mounts the disk, runs the server until it exits, and returns the disk.
    fn run(&mut self, number: u64, cut: Option<Cut>, killed: bool, disk: Disk) -> Result<(Disk, End), String> {
        let (events, receiver) = mpsc::channel();
        let target = self.dir.path().join("disk");
        fs::create_dir_all(&target).map_err(|error| format!("{}: {error}", target.display()))?;

        let cut_sender = events.clone();
        let mount = Mount::new(disk, Power::until(cut), SyncBehavior::default(), &target, move || {
            // The receiver is dropped if the start has failed.
            let _ = cut_sender.send(Event::Cut);
        });
        let mount = mount.map_err(|error| format!("failed to mount at {}: {error}", target.display()))?;
        let data = target.join("data");
        let mut server = self.spawn(&data).map_err(|error| format!("failed to start the server: {error}"))?;
        forward_stdout(&mut server, events);

        let process_only = cut.is_some_and(|cut| cut.process_only);
        let mut start = ServerRun { life: self, number, server: &mut server, receiver, mount: &mount, data: &data };
        let result = start.supervise().and_then(|by_cut| start.end(by_cut && !process_only && !killed));

        // It may have exited already.
        let _ = server.kill();
        server.wait().map_err(|error| format!("failed to wait for the server: {error}"))?;
        let (disk, off) = mount.unmount().map_err(|error| format!("failed to unmount: {error}"))?;
        result?;
        Ok((disk, if off { End::Cut } else { End::Killed }))
    }

    fn spawn(&self, data: &Path) -> io::Result<Child> {
        let stderr = fs::File::create(self.dir.path().join("stderr"))?;
        let mut command = Command::new(&self.plan.coracle);
        command.args(["server", "--log", "info", "--server-name", "cut", "--listen", "127.0.0.1:0", "--data-dir"]);
        command.env("CORACLE_DATAPATH", "userspace");
        command.arg(data).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr).spawn()
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<Output, String> {
        let mut command = Command::new(&self.plan.kubectl);
        // Use a copy of the kubeconfig, which stays readable after a cut, and keep kubectl's cache out of the user's
        // home.
        command.arg("--kubeconfig").arg(self.dir.path().join("kubeconfig")).env("HOME", self.dir.path());
        command.args(["--request-timeout", "30s"]).args(arguments).stdin(Stdio::null());
        command.output().map_err(|error| format!("{}: {error}", self.plan.kubectl.display()))
    }
}

/// One start of the server.
struct ServerRun<'a, 'b> {
    life: &'a mut Life<'b>,
    number: u64,
    server: &'a mut Child,
    receiver: mpsc::Receiver<Event>,
    mount: &'a Mount,
    data: &'a Path,
}

/// Why the workload stopped: the planned cut, or a failure.
enum Stop {
    Cut,
    Failure(String),
}

impl ServerRun<'_, '_> {
    /// Runs the workload until the power is cut. Returns whether the planned cut hit the server after it became ready.
    fn supervise(&mut self) -> Result<bool, String> {
        match self.wait_until_ready() {
            Err(Stop::Cut) => {
                self.life.tally.during_startup += 1;
                return Ok(false);
            }
            Err(Stop::Failure(message)) => return Err(message),
            Ok(()) => {}
        }

        match self.run_workload() {
            Err(Stop::Cut) => Ok(true),
            Err(Stop::Failure(message)) => Err(message),
            Ok(()) => {
                self.mount.switch_off();
                Ok(false)
            }
        }
    }

    fn run_workload(&mut self) -> Result<(), Stop> {
        self.check_ca()?;
        self.check_objects()?;
        self.check_token()?;
        for write in 0..WRITES {
            let name = format!("cut-{}-{write}", self.number);
            self.life.requested.insert(format!("configmap/{name}"));
            self.kubectl(&["create", "configmap", &name, "--from-literal=of=power"])?;
            self.life.confirmed.insert(format!("configmap/{name}"));
        }
        Ok(())
    }

    /// If `must_exit` is set, checks that the server notices the failed disk and exits with an error.
    fn end(&mut self, must_exit: bool) -> Result<(), String> {
        if !must_exit {
            return Ok(());
        }

        // An idle server would not notice, so send a write.
        let output = self.life.kubectl(&["create", "configmap", "cut-after", "--from-literal=of=power"]);
        if output.is_ok_and(|output| output.status.success()) {
            return Err("a write was acknowledged after the disk failed".to_owned());
        }

        let deadline = Instant::now() + HANG_TIMEOUT;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match self.receiver.recv_timeout(left) {
                Ok(Event::StdoutClosed) => {
                    let status =
                        self.server.wait().map_err(|error| format!("failed to wait for the server: {error}"))?;
                    let succeeded = status.success();
                    return if succeeded {
                        Err("the server exited successfully after its disk failed".to_owned())
                    } else {
                        Ok(())
                    };
                }
                Ok(_) => {}
                Err(_) => break,
            }
        }

        Err("the server kept running after its disk failed".to_owned())
    }

    fn wait_until_ready(&mut self) -> Result<(), Stop> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.receiver.recv_timeout(left) {
                Ok(Event::Line(line)) if line.starts_with("Coracle serves") => return Ok(()),
                Ok(Event::Line(_)) => {}
                Ok(Event::Cut) => return Err(Stop::Cut),
                Ok(Event::StdoutClosed) => {
                    return Err(Stop::Failure("the server exited before it was ready".to_owned()));
                }
                Err(_) => return Err(Stop::Failure(format!("the server was not ready within {HANG_TIMEOUT:?}"))),
            }
        }
    }

    /// Fails if the power has been cut or the server has exited.
    fn poll_events(&self) -> Result<(), Stop> {
        while let Ok(event) = self.receiver.try_recv() {
            match event {
                Event::Cut => return Err(Stop::Cut),
                Event::StdoutClosed => return Err(Stop::Failure("the server exited unexpectedly".to_owned())),
                Event::Line(_) => {}
            }
        }
        Ok(())
    }

    /// Runs kubectl and returns its stdout. A failure is a violation unless the power was cut.
    fn kubectl(&self, arguments: &[&str]) -> Result<String, Stop> {
        let output = self.life.kubectl(arguments).map_err(Stop::Failure)?;
        self.stdout_of(output, arguments)
    }

    fn stdout_of(&self, output: Output, arguments: &[&str]) -> Result<String, Stop> {
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        self.poll_events()?;
        Err(Stop::Failure(format!("{arguments:?} failed: {}", String::from_utf8_lossy(&output.stderr))))
    }

    /// Checks that the CA is the one that clients saw before.
    fn check_ca(&mut self) -> Result<(), Stop> {
        let text = match fs::read_to_string(self.data.join("admin.kubeconfig")) {
            Ok(text) => text,
            Err(error) => {
                self.poll_events()?;
                return Err(Stop::Failure(format!("failed to read the kubeconfig: {error}")));
            }
        };

        let copy = self.life.dir.path().join("kubeconfig");
        fs::write(copy, &text).map_err(|error| Stop::Failure(format!("failed to copy the kubeconfig: {error}")))?;

        let ca = text.lines().find(|line| line.contains("certificate-authority-data")).unwrap_or_default();
        match &self.life.ca {
            Some(before) if before != ca => {
                Err(Stop::Failure("the CA changed: the server bootstrapped a new cluster".to_owned()))
            }
            _ => {
                self.life.ca = Some(ca.to_owned());
                Ok(())
            }
        }
    }

    fn check_objects(&mut self) -> Result<(), Stop> {
        let present = self.kubectl(&["get", "configmaps", "--output", "name"])?;
        let present: BTreeSet<String> =
            present.lines().filter(|name| name.starts_with(NAME_PREFIX)).map(str::to_owned).collect();
        if let Some(lost) = self.life.confirmed.iter().find(|name| !present.contains(*name)) {
            return Err(Stop::Failure(format!("{lost} was acknowledged and is lost")));
        }
        if let Some(unexpected) = present.iter().find(|name| !self.life.requested.contains(*name)) {
            return Err(Stop::Failure(format!("{unexpected} exists but was never written")));
        }

        // An unacknowledged write that has been read must not disappear later.
        self.life.confirmed = present;
        Ok(())
    }

    /// Creates a join token, or checks that the one created earlier is still listed.
    fn check_token(&mut self) -> Result<(), Stop> {
        let subcommand = if self.life.token.is_some() { "list" } else { "create" };
        // The command may hang if the server's disk has failed.
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--signal=KILL", "30"]).arg(&self.life.plan.coracle);
        command.args(["token", subcommand, "--data-dir"]).arg(self.data);
        if subcommand == "create" {
            command.args(["--role", "agent"]);
        }

        let output = command.output().map_err(|error| Stop::Failure(format!("coracle token: {error}")))?;
        let text = self.stdout_of(output, &["token", subcommand])?;
        match &self.life.token {
            Some(id) if !text.contains(id) => Err(Stop::Failure(format!("token {id} is lost: {text}"))),
            Some(_) => Ok(()),
            None => {
                // The format is coracle1.ID.SECRET.HASH, and `token list` shows the ID.
                self.life.token = text.split('.').nth(1).map(str::to_owned);
                Ok(())
            }
        }
    }
}
