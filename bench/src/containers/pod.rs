//! A Pod created over CRI as a kubelet would: one sandbox and one container that signals through a FIFO once it runs.

use std::{fs, path::PathBuf};

use cri::v1;
use rustix::fs::{FileType, Mode};
use tokio::{io::AsyncReadExt, net::unix::pipe};

use super::{images::Registry, runtime::Runtime};
use crate::error::BenchError;

/// Mount point of the FIFO's directory in the container.
pub const SIGNAL_MOUNT: &str = "/bench";
/// Container command: writes to the FIFO, then sleeps.
pub const COMMAND: [&str; 3] = ["/bin/sh", "-c", "echo > /bench/word; exec sleep 1000000"];

/// A running Pod.
pub struct Pod {
    sandbox: String,
    container: String,
}

/// A FIFO, in its own directory, on which a container reports that it has started.
pub struct StartSignal {
    /// Host directory to mount at [`SIGNAL_MOUNT`].
    pub dir: PathBuf,
    pipe: pipe::Receiver,
}

impl StartSignal {
    /// Creates `dir` and the FIFO, which must not exist yet.
    pub fn new(dir: PathBuf) -> Result<Self, BenchError> {
        let path = dir.join("word");
        fs::create_dir_all(&dir).map_err(BenchError::file(&dir))?;
        let created = rustix::fs::mknodat(rustix::fs::CWD, &path, FileType::Fifo, Mode::from_raw_mode(0o666), 0);
        created.map_err(|errno| BenchError::file(&path)(errno.into()))?;
        // Also open it for writing, so that a read does not see EOF before the container starts.
        let pipe = pipe::OpenOptions::new().read_write(true).open_receiver(&path).map_err(BenchError::file(&path))?;
        Ok(Self { dir, pipe })
    }

    /// Waits until the container writes to the FIFO.
    pub async fn wait(mut self) -> Result<(), BenchError> {
        self.pipe.read_u8().await.map_err(BenchError::file(self.dir))?;
        Ok(())
    }
}

impl Pod {
    /// Creates a Pod and waits until its command is running.
    pub async fn start(runtime: &Runtime, registry: &Registry) -> Result<Self, BenchError> {
        let name = runtime.next_pod_name();
        let dir = runtime.dir.join("pods").join(&name);
        let signal = StartSignal::new(dir.join("word"))?;
        let logs = dir.join("c");
        fs::create_dir(&logs).map_err(BenchError::file(logs))?;

        let namespaces = v1::NamespaceOption {
            network: v1::NamespaceMode::Node as i32,
            pid: v1::NamespaceMode::Container as i32,
            ..Default::default()
        };
        let runtime_default = v1::SecurityProfile::default();
        let security = v1::LinuxSandboxSecurityContext {
            namespace_options: Some(namespaces.clone()),
            seccomp: Some(runtime_default.clone()),
            ..Default::default()
        };

        let sandbox_config = v1::PodSandboxConfig {
            metadata: Some(v1::PodSandboxMetadata {
                name: name.clone(),
                uid: name,
                namespace: "default".to_owned(),
                attempt: 0,
            }),
            log_directory: dir.display().to_string(),
            linux: Some(v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() }),
            ..Default::default()
        };

        let security = v1::LinuxContainerSecurityContext {
            namespace_options: Some(namespaces),
            seccomp: Some(runtime_default),
            ..Default::default()
        };

        let container_config = v1::ContainerConfig {
            metadata: Some(v1::ContainerMetadata { name: "c".to_owned(), attempt: 0 }),
            image: Some(v1::ImageSpec { image: registry.busybox(), ..Default::default() }),
            command: COMMAND.map(str::to_owned).to_vec(),
            mounts: vec![v1::Mount {
                container_path: SIGNAL_MOUNT.to_owned(),
                host_path: signal.dir.display().to_string(),
                ..Default::default()
            }],
            log_path: "c/0.log".to_owned(),
            linux: Some(v1::LinuxContainerConfig { security_context: Some(security), ..Default::default() }),
            ..Default::default()
        };

        let mut client = runtime.cri.runtime.clone();
        let request = v1::RunPodSandboxRequest {
            config: Some(sandbox_config.clone()),
            runtime_handler: runtime.handler.to_owned(),
        };
        let sandbox = client.run_pod_sandbox(request).await?.into_inner().pod_sandbox_id;
        let request = v1::CreateContainerRequest {
            pod_sandbox_id: sandbox.clone(),
            config: Some(container_config),
            sandbox_config: Some(sandbox_config),
        };
        let container = client.create_container(request).await?.into_inner().container_id;
        client.start_container(v1::StartContainerRequest { container_id: container.clone() }).await?;
        signal.wait().await?;
        Ok(Self { sandbox, container })
    }

    /// Runs `/bin/true` in the container.
    pub async fn exec(&self, runtime: &Runtime) -> Result<(), BenchError> {
        let cmd = vec!["/bin/true".to_owned()];
        let request = v1::ExecSyncRequest { container_id: self.container.clone(), cmd, timeout: 0 };
        let response = runtime.cri.runtime.clone().exec_sync(request).await?.into_inner();
        if response.exit_code == 0 {
            Ok(())
        } else {
            Err(BenchError::Other(format!("failed to exec /bin/true: {response:?}")))
        }
    }

    /// Stops and removes the container and the sandbox, in the kubelet's order.
    pub async fn delete(self, runtime: &Runtime) -> Result<(), BenchError> {
        let (container_id, pod_sandbox_id) = (self.container, self.sandbox);
        let mut client = runtime.cri.runtime.clone();
        client.stop_container(v1::StopContainerRequest { container_id: container_id.clone(), timeout: 0 }).await?;
        client.stop_pod_sandbox(v1::StopPodSandboxRequest { pod_sandbox_id: pod_sandbox_id.clone() }).await?;
        client.remove_container(v1::RemoveContainerRequest { container_id }).await?;
        client.remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id }).await?;
        Ok(())
    }
}
