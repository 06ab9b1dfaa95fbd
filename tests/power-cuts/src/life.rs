//! One life of the store: repeated cycles of start, workload and power cut on the same disk.

use std::{
    fmt, fs,
    io::{self, BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    disk::{Disk, Loss},
    history::History,
    mount::{Mount, SyncBehavior},
    power::{Cut, Power},
    protocol::{Message, WriterConfig},
};

/// A process that is silent for this long is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// The power is cut within this many mutating file system calls.
const MAX_CALLS: u64 = 5000;
/// The number of acknowledgements that the final start, which has no cut, waits for.
const WRITES: u64 = 200;

/// The parameters of a life.
#[derive(Clone)]
pub struct Plan {
    /// Seed for all random choices.
    pub seed: u64,
    /// The index of the life, which is mixed into the seed.
    pub life: u64,
    /// The number of starts that end in a power cut or a kill.
    pub cuts: u64,
    /// Makes fsync succeed without persisting anything, to test the checker.
    pub ignore_fsync: bool,
    /// Builds the command for the writer process.
    pub process: fn(&WriterConfig) -> io::Result<Command>,
}

impl Plan {
    /// Whether the life includes lazy writes. The others check that no revision is ever skipped without them.
    fn has_lazy_writer(&self) -> bool {
        self.life % 2 == 1
    }
}

/// Counters for one or more lives.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    /// Power cuts.
    pub cuts: u64,
    /// Process kills without a power cut.
    pub kills: u64,
    /// Cuts and kills that happened during start-up.
    pub during_startup: u64,
    /// Cuts that interrupted the creation of the guest store or of the bank's databases.
    pub during_creation: u64,
    /// Cuts while a SQLite transaction of over 1 MiB was running.
    pub during_large_transfer: u64,
    /// Power cuts that may have lost unsynced changes.
    pub losses: u64,
    /// Acknowledged operations.
    pub acknowledged: u64,
}

/// A violation or harness error, with the details needed to reproduce it.
#[derive(Debug)]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// The index of the life.
    pub life: u64,
    /// The index of the start within the life.
    pub start: u64,
    /// What went wrong.
    pub message: String,
    /// The process's stderr.
    pub stderr: String,
    /// The path to a copy of the disk from before that start.
    pub disk: Option<PathBuf>,
    /// The loss models of the preceding cuts, most recent first.
    pub losses: Vec<Loss>,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, life, start, message, stderr, disk, losses } = self;
        writeln!(formatter, "life {life} of seed {seed}, start {start}: {message}")?;
        writeln!(formatter, "preceding losses, most recent first: {losses:?}")?;
        if let Some(disk) = disk {
            writeln!(formatter, "copy of the disk before that start: {}", disk.display())?;
        }
        if !stderr.is_empty() {
            writeln!(formatter, "stderr: {stderr}")?;
        }
        write!(formatter, "to reproduce: power-cuts --seed {seed} --life {life}")
    }
}

impl Tally {
    /// Adds the counters of `other`.
    pub fn add(&mut self, other: Self) {
        self.cuts += other.cuts;
        self.kills += other.kills;
        self.during_startup += other.during_startup;
        self.during_creation += other.during_creation;
        self.during_large_transfer += other.during_large_transfer;
        self.losses += other.losses;
        self.acknowledged += other.acknowledged;
    }
}

/// An event from the file system or the child process.
pub(crate) enum Event {
    /// The power was cut, or the process is due to be killed.
    Cut,
    /// A line of the child's stdout.
    Line(String),
    /// The child closed its stdout.
    StdoutClosed,
}

/// The random number generator for one life.
pub(crate) fn random(seed: u64, life: u64) -> StdRng {
    StdRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(life))
}

/// Forwards the child's stdout to `events` line by line.
pub(crate) fn forward_stdout(child: &mut Child, events: mpsc::Sender<Event>) {
    let output = child.stdout.take().expect("it is piped");
    thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            // The receiver is dropped if the start has failed.
            let _ = events.send(Event::Line(line));
        }
        let _ = events.send(Event::StdoutClosed);
    });
}

/// Copies the disk to a temporary directory for debugging.
pub(crate) fn save_disk(disk: &Disk, name: &str) -> Option<PathBuf> {
    let dir = std::env::temp_dir().join(name);
    let _ = fs::remove_dir_all(&dir);
    disk.copy_to(&dir).ok().map(|()| dir)
}

/// The parameters of one start of the writer process.
struct Start {
    number: u64,
    cut: Option<Cut>,
    loss: Loss,
    /// Whether the process is killed at the cut. Otherwise it must notice the I/O errors and exit.
    killed: bool,
    config: WriterConfig,
    sync_behavior: SyncBehavior,
}

struct Life<'a> {
    plan: &'a Plan,
    history: History,
    tally: Tally,
    dir: tempfile::TempDir,
}

/// Runs one life of the store.
///
/// # Errors
/// Returns the first violation or harness error.
pub fn run_life(plan: &Plan) -> Result<Tally, Box<Failure>> {
    let mut random = random(plan.seed, plan.life);
    let dir = tempfile::tempdir().expect("failed to create a directory for the mount point");
    let mut life = Life { plan, history: History::new(plan.has_lazy_writer()), tally: Tally::default(), dir };
    let mut disk = Disk::default();
    let mut losses = Vec::new();
    let params = LifeParams::random(&mut random);
    for number in 0..=plan.cuts {
        // The final start has no cut. It verifies the last recovery and shuts down cleanly.
        let start = life.plan_start(number, (number < plan.cuts).then_some(&mut random), params);
        let before = disk.clone();
        let stderr = life.dir.path().join("stderr");
        match life.run(&start, disk) {
            Ok(after) => disk = after,
            Err(message) => {
                let name = format!("power-cuts-{}-{}-{number}", plan.seed, plan.life);
                return Err(Box::new(Failure {
                    seed: plan.seed,
                    life: plan.life,
                    start: number,
                    message,
                    stderr: fs::read_to_string(stderr).unwrap_or_default(),
                    disk: save_disk(&before, &name),
                    losses: losses.into_iter().rev().take(5).collect(),
                }));
            }
        }

        let power_cut = start.cut.is_some_and(|cut| !cut.process_only);
        if power_cut {
            let unsynced = disk.cut(start.loss, &mut random);
            losses.push(start.loss);
            life.tally.losses += u64::from(unsynced != (0, 0) && start.loss != Loss::Nothing);
        }

        life.tally.cuts += u64::from(power_cut);
        life.tally.kills += u64::from(start.cut.is_some() && !power_cut);
    }

    life.tally.acknowledged = life.history.acknowledged();
    Ok(life.tally)
}

/// Parameters that are fixed for a whole life.
#[derive(Clone, Copy)]
struct LifeParams {
    writers: u64,
    latency: Duration,
    log: (u64, u64),
}

impl LifeParams {
    fn random(random: &mut StdRng) -> Self {
        Self {
            writers: random.random_range(1..=8),
            latency: Duration::from_micros([0, 0, 200, 1000, 3000][random.random_range(0..5)]),
            log: [(40, 5), (200, 100), (5000, 5000)][random.random_range(0..3)],
        }
    }
}

impl Life<'_> {
    fn plan_start(&self, number: u64, random: Option<&mut StdRng>, params: LifeParams) -> Start {
        let (cut, loss, killed) = match random {
            Some(random) => (Some(Cut::random(MAX_CALLS, random)), Loss::random(random), random.random_bool(0.8)),
            None => (None, Loss::Nothing, false),
        };

        let config = WriterConfig {
            dir: self.mount_point().join("store"),
            start: number,
            seed: self.plan.seed.wrapping_add(self.plan.life << 32),
            writers: params.writers,
            log: params.log,
            has_lazy_writer: self.plan.has_lazy_writer(),
        };
        let sync_behavior = SyncBehavior { latency: params.latency, ignore_fsync: self.plan.ignore_fsync };
        Start { number, cut, loss, killed, config, sync_behavior }
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    /// Mounts the disk, runs the process until it exits, and returns the disk.
    fn run(&mut self, start: &Start, disk: Disk) -> Result<Disk, String> {
        let (events, receiver) = mpsc::channel();
        let target = self.mount_point();
        fs::create_dir_all(&target).map_err(|error| format!("{}: {error}", target.display()))?;
        let cut = events.clone();
        let mount = Mount::new(disk, Power::until(start.cut), start.sync_behavior, &target, move || {
            // The receiver is dropped if the start has failed.
            let _ = cut.send(Event::Cut);
        });
        let mount = mount.map_err(|error| format!("failed to mount at {}: {error}", target.display()))?;
        let mut child = self.spawn(&start.config).map_err(|error| format!("failed to start the process: {error}"))?;
        forward_stdout(&mut child, events);

        let result = self.supervise(start, &mut child, &receiver);
        if result.is_err() {
            // It may have exited already.
            let _ = child.kill();
        }

        let status = child.wait().map_err(|error| format!("failed to wait for the process: {error}"))?;
        let (disk, off) = mount.unmount().map_err(|error| format!("failed to unmount: {error}"))?;
        match (result?, start.cut) {
            (false, None) if status.success() => Ok(disk),
            (false, _) => Err(format!("the process exited unexpectedly: {status}")),
            (true, _) if off && status.success() => {
                Err("the process exited successfully after its disk failed".to_owned())
            }
            (true, _) => Ok(disk),
        }
    }

    fn spawn(&self, config: &WriterConfig) -> io::Result<Child> {
        let stderr = fs::File::create(self.dir.path().join("stderr"))?;
        let mut command = (self.plan.process)(config)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).spawn()
    }

    /// Checks the process's messages until it exits. Returns whether it was interrupted by a cut or a kill.
    fn supervise(
        &mut self,
        start: &Start,
        child: &mut Child,
        receiver: &mpsc::Receiver<Event>,
    ) -> Result<bool, String> {
        self.history.start();
        let mut ready = false;
        let mut cut = false;
        let target = self.history.acknowledged() + WRITES;
        loop {
            match receiver.recv_timeout(HANG_TIMEOUT) {
                Ok(Event::Cut) => {
                    cut = true;
                    self.tally.during_startup += u64::from(!ready);
                    let process_only = start.cut.is_some_and(|cut| cut.process_only);
                    if start.killed || process_only {
                        child.kill().map_err(|error| format!("failed to kill the process: {error}"))?;
                    }
                }
                Ok(Event::Line(line)) => {
                    let Some(message) = Message::parse(&line) else { continue };
                    ready |= message == Message::Ready;
                    if let Message::Failed { error, .. } = &message
                        && !cut
                    {
                        return Err(format!("a write failed on a healthy disk: {error}"));
                    }

                    self.history.observe(message)?;
                    if start.cut.is_none() && self.history.acknowledged() >= target {
                        // EOF on stdin makes the process shut down.
                        drop(child.stdin.take());
                    }
                }
                Ok(Event::StdoutClosed) => break,
                Err(_) if cut => return Err("the process kept running after its disk failed".to_owned()),
                Err(_) => return Err(format!("start {} produced no output for {HANG_TIMEOUT:?}", start.number)),
            }
        }

        if cut || ready { Ok(cut) } else { Err("the process exited before opening the store".to_owned()) }
    }
}
