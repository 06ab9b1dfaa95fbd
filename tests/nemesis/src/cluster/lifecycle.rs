//! Starts, stops and supervises the `coracle` process of each host, and records its crashes.

use std::{
    convert::Infallible,
    fs, io,
    path::Path,
    process::Command,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use tokio::sync::Mutex;

use super::{Cluster, ClusterError, Host, STEP_TIMEOUT, Server};
use crate::{
    machines::conditions::Condition,
    process::{Process, ProcessError},
};

/// Delay before a process that has exited is restarted, like systemd's `RestartSec`.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long a node keeps `DiskPressure` after its disk has space again. The default exceeds the recovery deadline.
const PRESSURE_TRANSITION_PERIOD: &str = "5s";

/// A token file, and the servers to join through.
type Join<'a> = (&'a Path, &'a [Server]);

impl Cluster {
    /// Starts a host's process unless it is running.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned, or if a server has no state and would bootstrap a second cluster.
    pub async fn start(&self, host: Host, join: Option<Join<'_>>) -> Result<(), ClusterError> {
        self.start_in(&mut *self.slot(host).lock().await, host, join)
    }

    /// Starts an agent unless it is running, and waits until it is ready. With a token file, it joins the cluster.
    ///
    /// # Errors
    /// Fails if it is not ready within [`STEP_TIMEOUT`].
    pub async fn start_agent(&self, agent: usize, token: Option<&Path>) -> Result<(), ClusterError> {
        self.start(Host::Agent(agent), token.map(|token| (token, &[0][..]))).await?;
        self.ready(Host::Agent(agent)).await
    }

    /// Waits until a host's process prints its ready line. An agent that a full disk keeps from starting is restarted.
    ///
    /// # Errors
    /// Returns the tail of the log if the process exits otherwise, or is not ready within [`STEP_TIMEOUT`].
    pub async fn ready(&self, host: Host) -> Result<(), ClusterError> {
        let started = Instant::now();
        loop {
            // Release the lock before waiting, so that other faults can still signal the process.
            let process = self.slot(host).lock().await.clone();
            let process = process.ok_or(ClusterError::NotStarted(host))?;
            let Err(source) = process.ready_within(self.time_left(started)).await else {
                process.forbid_exit();
                return Ok(());
            };

            let is_starting = matches!(source, ProcessError::NotReady { .. });
            let is_restartable = process.unexpected_exit().is_some() && self.exited_for_lack_of_space(host, &process);
            if !(is_starting || is_restartable) || self.time_left(started).is_zero() {
                return Err(ClusterError::Process { host, source });
            }
            if is_restartable {
                tokio::time::sleep(RESTART_DELAY).await;
                self.start(host, None).await?;
            }
        }
    }

    /// Restarts every process that exits by itself, as a service manager does.
    ///
    /// # Errors
    /// Returns only if a process cannot be spawned.
    pub async fn supervise(&self) -> Result<Infallible, ClusterError> {
        loop {
            tokio::time::sleep(RESTART_DELAY).await;
            for host in self.all_hosts() {
                let mut slot = self.slot(host).lock().await;
                if slot.as_ref().is_some_and(|process| process.unexpected_exit().is_some()) {
                    self.start_in(&mut slot, host, None)?;
                }
            }
        }
    }

    /// Kills a server with SIGKILL and waits for it to exit. The runtime and Pods of its node keep running.
    pub async fn kill(&self, server: Server) {
        self.kill_process(Host::Server(server)).await;
    }

    /// Kills an agent with SIGKILL and waits for it to exit. Its runtime and Pods keep running.
    pub async fn kill_agent(&self, agent: usize) {
        self.kill_process(Host::Agent(agent)).await;
    }

    /// Kills all processes of a host: server, agent and runtime.
    ///
    /// # Errors
    /// Fails if the processes cannot be listed, or their mounts cannot be removed.
    pub async fn power_off(&self, host: Host) -> Result<(), ClusterError> {
        let machine = self.machine(host);
        let _stopping = machine.conditions().begin(Condition::RuntimeStopping);
        self.kill_process(host).await;
        machine.power_off().await.map_err(|source| ClusterError::HostIo { action: "power off", host, source })
    }

    /// Stops a server with SIGTERM, as a service manager does, and waits for it to exit. That also stops its Pods.
    ///
    /// # Errors
    /// Fails unless it exits cleanly within [`STEP_TIMEOUT`].
    pub async fn stop(&self, server: Server) -> Result<(), ClusterError> {
        let host = Host::Server(server);
        let _stopping = self.machine(host).conditions().begin(Condition::RuntimeStopping);
        // Release the lock before waiting: the process may be paused and need a SIGCONT.
        let process = self.slot(host).lock().await.clone();
        let Some(process) = process else { return Ok(()) };
        process.terminate_within(STEP_TIMEOUT).await.map_err(|source| ClusterError::Process { host, source })
    }

    /// Sends a signal to a server, if it is running.
    pub async fn signal(&self, server: Server, signal: Signal) {
        if let Some(process) = &*self.servers[server].lock().await {
            process.signal(signal);
        }
    }

    /// Powers off a server's host and deletes its data directory.
    ///
    /// # Errors
    /// Fails if the directory exists and cannot be removed.
    pub async fn wipe(&self, server: Server) -> Result<(), ClusterError> {
        let host = Host::Server(server);
        let _wiped = self.machine(host).conditions().begin(Condition::DiskWiped);
        self.power_off(host).await?;
        match fs::remove_dir_all(self.data(server)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.map_err(ClusterError::io("wipe the data directory")),
        }
    }

    /// Returns the unexpected exits of servers and agents since the last call, and any failure of the switch.
    pub async fn crashes(&self) -> Vec<String> {
        for host in self.all_hosts() {
            let mut slot = self.slot(host).lock().await;
            if let Some(process) = slot.take_if(|process| !process.is_running()) {
                self.record_crash(host, &process);
            }
        }

        let mut crashes = std::mem::take(&mut *self.crashes.lock().unwrap_or_else(PoisonError::into_inner));
        crashes.extend(self.machines.failure());
        crashes
    }

    fn slot(&self, host: Host) -> &Mutex<Option<Arc<Process>>> {
        match host {
            Host::Server(server) => &self.servers[server],
            Host::Agent(agent) => &self.agents[agent],
        }
    }

    async fn kill_process(&self, host: Host) {
        let mut slot = self.slot(host).lock().await;
        if let Some(process) = slot.take() {
            self.record_crash(host, &process);
            process.kill().await;
        }
    }

    fn start_in(
        &self,
        slot: &mut Option<Arc<Process>>,
        host: Host,
        join: Option<Join<'_>>,
    ) -> Result<(), ClusterError> {
        if let Some(previous) = slot {
            if previous.is_running() {
                return Ok(());
            }
            self.record_crash(host, previous);
        }

        let (mut command, ready_line) = match host {
            Host::Server(server) => {
                let may_bootstrap = server == 0 && !self.is_formed();
                if join.is_none() && !may_bootstrap && !self.data(server).exists() {
                    return Err(ClusterError::WouldBootstrap(host));
                }
                self.server_command(server)
            }
            Host::Agent(_) => self.agent_command(host),
        };
        if self.is_node(host) {
            command.args(["--node-name", &host.to_string()]);
            command.args(["--eviction-pressure-transition-period", PRESSURE_TRANSITION_PERIOD]);
        }
        if let Some((token, servers)) = join {
            let servers: Vec<_> = servers.iter().map(|server| self.url(*server)).collect();
            command.arg("--token-file").arg(token).args(["--join", &servers.join(",")]);
        }

        let process = Process::start(command, &self.log(host), ready_line);
        let process = process.map_err(|source| ClusterError::HostIo { action: "start", host, source })?;
        if join.is_some() {
            // The join fails if no server is reachable, and the caller then retries.
            process.allow_exit();
        }
        *slot = Some(Arc::new(process));
        Ok(())
    }

    /// Returns the command for a server's next start, and its ready line.
    fn server_command(&self, server: Server) -> (Command, &'static str) {
        let host = Host::Server(server);
        let (subcommand, ready_line) =
            if self.is_node(host) { ("up", "Coracle is up") } else { ("server", "Coracle serves") };
        let start = self.starts[server].fetch_add(1, Ordering::Relaxed);

        let mut command = self.machine(host).command(&self.versions[start % self.versions.len()]);
        command.args([subcommand, "--log", "info,openraft=info", "--server-name", &host.to_string()]);
        command.arg("--data-dir").arg(self.data(server));
        command.args(["--listen", &self.api_address(server).to_string()]);
        command.args(["--etcd-listen", &self.etcd_address(server).to_string()]);
        // Older versions do not have the flag.
        command.env("CORACLE_DATAPATH", "userspace").env("CORACLE_POD_LOGS_DIR", "data-dir");
        (command, ready_line)
    }

    fn agent_command(&self, host: Host) -> (Command, &'static str) {
        let mut command = self.machine(host).command(&self.versions[0]);
        command.args(["agent", "--log", "info", "--data-dir"]).arg(self.agent_data(host));
        (command, "The agent runs")
    }

    /// Records the process as crashed if it exited unexpectedly.
    fn record_crash(&self, host: Host, process: &Process) {
        let Some(status) = process.unexpected_exit() else { return };
        if !self.exited_for_lack_of_space(host, process) {
            let mut crashes = self.crashes.lock().unwrap_or_else(PoisonError::into_inner);
            crashes.push(format!("{host} exited unexpectedly ({status}); log tail:\n{}", process.log_end()));
        }
    }

    /// Whether the process is an agent that failed to start on a full disk. A server must wait for space instead.
    fn exited_for_lack_of_space(&self, host: Host, process: &Process) -> bool {
        let was_full = self.machine(host).conditions().held_since(Condition::DiskFull, process.started());
        matches!(host, Host::Agent(_)) && was_full && !process.was_ready() && process.exited_with_error()
    }
}
