//! Baseline: crun on its own, without images, sandboxes or a daemon. This is the minimum cost of a container.

use std::{fs, path::Path, process::Stdio};

use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    images::Registry,
    pod::{COMMAND, SIGNAL_MOUNT, StartSignal},
    timed,
};
use crate::{
    error::BenchError,
    report::{Report, progress},
};

/// Measures create, exec and delete latency, one container at a time.
pub async fn measure(rounds: usize, dir: &Path, registry: &Registry, report: &mut Report) -> Result<(), BenchError> {
    progress("crun alone: sequential containers");
    let dir = dir.join("alone");
    let root = dir.join("rootfs");
    tar::Archive::new(registry.files.as_slice()).unpack(&root).map_err(BenchError::file(&root))?;

    let (mut starts, mut execs, mut deletes) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        let id = format!("bench-{}-{round}", std::process::id());
        let signal = StartSignal::new(dir.join(&id))?;
        write_spec(&dir, &signal.dir).await?;
        let start = async {
            crun(&dir, &["run", "--detach", "--bundle", ".", &id]).await?;
            signal.wait().await
        };
        starts.push(timed(start).await?.1);
        execs.push(timed(crun(&dir, &["exec", &id, "/bin/true"])).await?.1);
        deletes.push(timed(crun(&dir, &["delete", "--force", &id])).await?.1);
    }

    report.record_latencies("crun alone: creation to running", &starts);
    report.record_latencies("crun alone: exec", &execs);
    report.record_latencies("crun alone: deletion", &deletes);
    Ok(())
}

/// Writes `config.json`: crun's default spec with the benchmark command and its FIFO mount.
async fn write_spec(dir: &Path, fifo_dir: &Path) -> Result<(), BenchError> {
    let path = dir.join("config.json");
    // `crun spec` does not overwrite an existing file.
    let _ = fs::remove_file(&path);
    crun(dir, &["spec"]).await?;

    let text = fs::read(&path).map_err(BenchError::file(&path))?;
    let mut config: Value = serde_json::from_slice(&text).map_err(|error| BenchError::Other(error.to_string()))?;
    config["process"]["terminal"] = json!(false);
    config["process"]["args"] = json!(COMMAND);
    if let Some(mounts) = config["mounts"].as_array_mut() {
        mounts
            .push(json!({"destination": SIGNAL_MOUNT, "source": fifo_dir, "type": "bind", "options": ["bind", "rw"]}));
    }
    fs::write(&path, config.to_string()).map_err(BenchError::file(path))
}

async fn crun(dir: &Path, arguments: &[&str]) -> Result<(), BenchError> {
    let mut command = Command::new("crun");
    command.args(arguments).current_dir(dir);
    // The container inherits crun's stdio, so a pipe would never reach EOF.
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status().await.map_err(BenchError::file("crun"))?;
    if status.success() {
        Ok(())
    } else {
        Err(BenchError::Other(format!("failed to run crun {arguments:?}: {status}")))
    }
}
