//! `bench watch`: time from the end of a Rust build under `coracle run --watch` to the new version's first response.

use std::{
    fs,
    net::SocketAddr,
    process::Stdio,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, BufReader, Lines},
    process::Command,
};

use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE},
    command,
    deadline::{with_deadline, with_timeout},
    error::BenchError,
    load,
    report::Report,
};

/// The pause between requests, which leaves the CPU to the rollout.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The first build also compiles the dependencies.
const BUILD_TIMEOUT: Duration = Duration::from_secs(300);

/// Edits the `rust-wasi` template in each round so that it responds with another status code.
pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let dir = tempfile::tempdir().map_err(BenchError::file("a temporary directory"))?;
    let project = dir.path().join("watched");
    command::output(Command::new(&arguments.coracle).args(["new", "--template", "rust-wasi"]).arg(&project)).await?;
    let file = project.join("src/lib.rs");
    let source = fs::read_to_string(&file).map_err(BenchError::file(&file))?;

    let mut command = Command::new(&arguments.coracle);
    command.arg("run").arg(&project).args(["--watch", "--namespace", NAMESPACE]);
    if let Some(kubeconfig) = &cluster.kubeconfig {
        command.arg("--kubeconfig").arg(kubeconfig);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(BenchError::file(&arguments.coracle))?;
    let mut stdout = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let mut stderr = BufReader::new(child.stderr.take().expect("stderr is piped")).lines();

    line_with(&mut stderr, "is ready").await?;
    let url = line_with(&mut stdout, "http://").await?;
    let address: SocketAddr =
        url.trim_start_matches("http://").parse().map_err(|_| BenchError::Other(format!("invalid URL {url:?}")))?;

    let mut times = Vec::new();
    // Unassigned codes, each used once, so that no version is cached on the node.
    for code in (520..600).take(arguments.rounds()) {
        fs::write(&file, source.replacen("(200, ", &format!("({code}, "), 1)).map_err(BenchError::file(&file))?;
        line_with(&mut stderr, "Finished").await?;

        let built = Instant::now();
        let served = async {
            while load::get(address, "/").await.ok().map(|response| response.status) != Some(code) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        with_deadline("the new version", served).await?;
        times.push(built.elapsed());
        line_with(&mut stderr, "is ready").await?;
    }

    report.record_latencies("end of a Rust build to the new version's first response", &times);
    Ok(())
}

async fn line_with(lines: &mut Lines<impl AsyncBufRead + Unpin>, part: &str) -> Result<String, BenchError> {
    let found = async {
        while let Ok(Some(line)) = lines.next_line().await {
            if line.starts_with("error") {
                return Err(BenchError::Other(format!("`coracle run` failed: {line}")));
            }
            if line.contains(part) {
                return Ok(line);
            }
        }
        Err(BenchError::Other("`coracle run` exited".to_owned()))
    };
    with_timeout(BUILD_TIMEOUT, &format!("{part:?} from `coracle run`"), found).await
}
