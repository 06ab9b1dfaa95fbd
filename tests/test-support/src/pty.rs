//! A pseudo-terminal that stands in for a serial port.

use std::{
    ffi::OsString,
    fs::File,
    io::{Read, Write},
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags},
    pty::{self, OpenptFlags},
    termios::{self, OptionalActions, Termios},
};

const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The test holds the master, and gives [`Pty::path`] to a Pod. Dropping it hangs up the terminal, like unplugging a USB adapter.
#[derive(Debug)]
pub struct Pty {
    master: File,
    /// Without an open slave, reads of the master fail with `EIO`.
    slave: File,
    path: PathBuf,
}

impl Pty {
    /// Opens a pseudo-terminal in raw mode.
    pub fn open() -> Self {
        let master =
            pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("/dev/ptmx opens");
        pty::grantpt(&master).expect("the descriptor is a master");
        pty::unlockpt(&master).expect("the descriptor is a master");
        let name = pty::ptsname(&master, Vec::new()).expect("the descriptor is a master");
        let path = PathBuf::from(OsString::from_vec(name.into_bytes()));
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let slave = rustix::fs::open(&path, flags, Mode::empty()).expect("the slave opens");

        let pty = Self { master: master.into(), slave: slave.into(), path };
        pty.configure(Termios::make_raw);
        pty
    }

    /// The slave, in `/dev/pts`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The current line settings.
    pub fn settings(&self) -> Termios {
        termios::tcgetattr(&self.slave).expect("the slave is a terminal")
    }

    /// Changes the line settings, as `stty` does.
    pub fn configure(&self, change: impl FnOnce(&mut Termios)) {
        let mut settings = self.settings();
        change(&mut settings);
        termios::tcsetattr(&self.slave, OptionalActions::Now, &settings).expect("the slave is a terminal");
    }

    /// Sends `line` and a newline to the reader of the slave.
    pub fn write_line(&self, line: &str) {
        (&self.master).write_all(format!("{line}\n").as_bytes()).expect("the master is writable");
    }

    /// Returns the next line that was written to the slave, without its newline. Blocks the thread, and panics after a minute.
    pub fn read_line(&self) -> String {
        let mut line = self.read_until("\n");
        line.pop();
        line
    }

    /// Like [`Self::read_line`], but returns the output up to and including `end`.
    pub fn read_until(&self, end: &str) -> String {
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut text = Vec::new();
        while !text.ends_with(end.as_bytes()) {
            let timeout =
                Timespec::try_from(deadline.saturating_duration_since(Instant::now())).expect("a minute fits");
            let mut master = [PollFd::new(&self.master, PollFlags::IN)];
            let ready =
                rustix::io::retry_on_intr(|| poll(&mut master, Some(&timeout))).expect("the master can be polled");
            assert!(ready > 0, "timed out reading {}, after {:?}", self.path.display(), String::from_utf8_lossy(&text));

            let mut byte = [0];
            (&self.master).read_exact(&mut byte).expect("the master is readable");
            text.extend(byte);
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    /// Returns the slave, for a standard stream of a child process.
    pub fn stdio(&self) -> std::process::Stdio {
        self.slave.try_clone().expect("the descriptor can be duplicated").into()
    }
}
