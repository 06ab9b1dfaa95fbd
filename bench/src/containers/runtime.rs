//! The CRI runtimes under test: each starts on an empty directory and is shut down with all its Pods.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use cri::{Clients, v1};
use tokio::process::{Child, Command};

use super::images::Registry;
use crate::{Arguments, error::BenchError};

/// A running CRI runtime.
pub struct Runtime {
    /// Name used in the results.
    pub name: &'static str,
    /// Process name of its per-Pod shim.
    pub shim: &'static str,
    /// CRI runtime handler to request.
    pub handler: &'static str,
    /// CRI clients connected to its socket.
    pub cri: Clients,
    /// Directory for the runtime's state and the Pods' logs and volumes.
    pub dir: PathBuf,
    process: Child,
    pods: AtomicUsize,
}

impl Runtime {
    /// Starts the runtime called `name` and waits until it serves CRI.
    pub async fn start(
        name: &'static str,
        arguments: &Arguments,
        dir: &Path,
        registry: &Registry,
    ) -> Result<Self, BenchError> {
        let dir = dir.join(name.replace(' ', "-"));
        fs::create_dir(&dir).map_err(BenchError::file(&dir))?;
        let socket = dir.join("cri.sock");
        let (handler, shim) = match name {
            "coracle" => ("", "coracle-pod"),
            "containerd with runc" => ("runc", "containerd-shim"),
            _ => ("crun", "containerd-shim"),
        };

        let mut command = if handler.is_empty() {
            let mut command = Command::new(&arguments.coracle);
            command.args(["runtime", "serve", "--root"]).arg(dir.join("root")).arg("--socket").arg(&socket);
            command.args(["--insecure-registry", &registry.host]);
            command
        } else {
            let config = dir.join("config.toml");
            fs::write(&config, containerd_config(&dir, &socket, registry)).map_err(BenchError::file(&config))?;
            let mut command = Command::new("containerd");
            command.arg("--config").arg(config);
            command
        };

        let log = dir.join("log");
        let log = fs::File::create(&log).map_err(BenchError::file(log))?;
        let binary = PathBuf::from(command.as_std().get_program());
        let process = command.stdout(Stdio::null()).stderr(log).kill_on_drop(true).spawn();
        let mut process = process.map_err(BenchError::file(binary))?;
        let cri = cri::connect(socket);

        // Neither runtime signals readiness, so poll.
        while cri.runtime.clone().version(v1::VersionRequest::default()).await.is_err() {
            if let Ok(Some(status)) = process.try_wait() {
                return Err(BenchError::Other(format!("failed to start {name}: {status}")));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(Self { name, shim, handler, cri, dir, process, pods: AtomicUsize::new(0) })
    }

    /// Returns an unused Pod name.
    pub fn next_pod_name(&self) -> String {
        format!("pod-{}", self.pods.fetch_add(1, Ordering::Relaxed))
    }

    /// Pulls an image.
    pub async fn pull(&self, image: &str) -> Result<(), BenchError> {
        let image = Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() });
        self.cri.images.clone().pull_image(v1::PullImageRequest { image, ..Default::default() }).await?;
        Ok(())
    }

    /// Removes an image.
    pub async fn remove_image(&self, image: &str) -> Result<(), BenchError> {
        let image = Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() });
        self.cri.images.clone().remove_image(v1::RemoveImageRequest { image }).await?;
        Ok(())
    }

    /// Removes the remaining sandboxes and terminates the runtime.
    pub async fn shut_down(mut self) -> Result<(), BenchError> {
        let mut runtime = self.cri.runtime.clone();
        let sandboxes = runtime.list_pod_sandbox(v1::ListPodSandboxRequest::default()).await?.into_inner().items;
        for v1::PodSandbox { id: pod_sandbox_id, .. } in sandboxes {
            runtime.stop_pod_sandbox(v1::StopPodSandboxRequest { pod_sandbox_id: pod_sandbox_id.clone() }).await?;
            runtime.remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id }).await?;
        }

        let pid = self.process.id().and_then(|pid| rustix::process::Pid::from_raw(i32::try_from(pid).ok()?));
        if let Some(process) = pid {
            // It may already have exited.
            let _ = rustix::process::kill_process(process, rustix::process::Signal::TERM);
        }
        self.process.wait().await.map_err(BenchError::file(self.name))?;
        Ok(())
    }
}

/// Renders containerd's `config.toml`.
fn containerd_config(dir: &Path, socket: &Path, registry: &Registry) -> String {
    let cri = "plugins.\"io.containerd.grpc.v1.cri\"";
    format!(
        "version = 2\nroot = {root:?}\nstate = {state:?}\n[grpc]\naddress = {socket:?}\n\
         [{cri}]\nrestrict_oom_score_adj = true\nsandbox_image = {pause:?}\n\
         [{cri}.containerd.runtimes.runc]\nruntime_type = \"io.containerd.runc.v2\"\n\
         [{cri}.containerd.runtimes.crun]\nruntime_type = \"io.containerd.runc.v2\"\n\
         [{cri}.containerd.runtimes.crun.options]\nBinaryName = \"crun\"\n",
        root = dir.join("root"),
        state = dir.join("state"),
        pause = registry.busybox(),
    )
}
