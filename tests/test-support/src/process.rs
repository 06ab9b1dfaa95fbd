//! A child process that does not outlive its test.

use std::{
    ops::{Deref, DerefMut},
    process::{Child, Command, ExitStatus},
};

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is stopped and reaped on drop, also when the test panics.
pub struct Process {
    child: Child,
    stop: Signal,
}

impl Process {
    /// Spawns `command`. Dropping the result sends SIGKILL.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        match command.spawn() {
            Ok(child) => Self { child, stop: Signal::KILL },
            Err(error) => panic!("failed to start {:?}: {error}; run `scripts/setup.sh test`", command.get_program()),
        }
    }

    /// Sets the signal that is sent on drop.
    pub fn stopped_by(mut self, signal: Signal) -> Self {
        self.stop = signal;
        self
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("send signal");
    }

    /// Sends a signal and waits for the process to exit.
    pub fn stop_with(mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        self.child.wait().expect("wait for process")
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The PID of a reaped child may belong to another process by now.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.child), self.stop);
            let _ = self.child.wait();
        }
    }
}
