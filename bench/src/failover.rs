//! `bench failover`: time from losing the Raft leader to the next acknowledged write. Three servers run on this host,
//! and each round kills the leader while a client writes through a follower.
//!
//! At the end, the benchmark counts acknowledged writes that are missing, which must be zero.

use std::{collections::BTreeSet, path::Path, process::Stdio, time::Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{ListParams, PostParams},
};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::{
    Arguments,
    cluster::connect,
    command::{create_token, spawn_server},
    deadline::with_deadline,
    error::BenchError,
    report::Report,
    testbed::free_address,
};

const SERVERS: usize = 3;
/// Writes per round before the leader is killed.
const WRITES: usize = 20;

struct Servers<'a> {
    arguments: &'a Arguments,
    dir: tempfile::TempDir,
    addresses: Vec<String>,
    processes: Vec<Option<Child>>,
}

pub async fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let mut servers = with_deadline("three servers to form a cluster", Servers::start_cluster(arguments)).await?;
    let mut times = Vec::new();
    let mut acknowledged = Vec::new();
    for round in 0..arguments.rounds() {
        let failover = servers.kill_leader(round, &mut acknowledged);
        times.push(with_deadline("the next write", failover).await?);
    }

    let list = configmaps(servers.client(0).await?).list(&ListParams::default()).await?;
    let stored: BTreeSet<String> = list.items.into_iter().filter_map(|map| map.metadata.name).collect();
    let missing = acknowledged.iter().filter(|name| !stored.contains(*name)).count();
    report.record_latencies("loss of the leader to the next acknowledged write", &times);
    report.record("acknowledged writes", "", acknowledged.len() as f64);
    report.record("acknowledged writes that were lost", "", missing as f64);
    Ok(())
}

fn configmaps(client: Client) -> Api<ConfigMap> {
    Api::namespaced(client, "default")
}

impl<'a> Servers<'a> {
    async fn start_cluster(arguments: &'a Arguments) -> Result<Self, BenchError> {
        let dir = arguments.temp_dir()?;
        let addresses =
            (0..SERVERS).map(|_| Ok(free_address()?.to_string())).collect::<Result<Vec<_>, BenchError>>()?;
        let mut servers = Self { arguments, dir, addresses, processes: Vec::new() };
        let first = servers.start(0, None).await?;
        servers.processes.push(Some(first));

        let token = servers.dir.path().join("token");
        create_token(&arguments.coracle, &servers.data_dir(0), "server", &token).await?;
        for server in 1..SERVERS {
            let process = servers.start(server, Some(&token)).await?;
            servers.processes.push(Some(process));
        }

        servers.wait_for_voters(0).await?;
        Ok(servers)
    }

    fn data_dir(&self, server: usize) -> std::path::PathBuf {
        self.dir.path().join(server.to_string())
    }

    async fn start(&self, server: usize, token: Option<&Path>) -> Result<Child, BenchError> {
        let mut command = Command::new(&self.arguments.coracle);
        command.args([
            "server",
            "--server-name",
            &server.to_string(),
            "--listen",
            &self.addresses[server],
            "--data-dir",
        ]);

        command.arg(self.data_dir(server));
        if let Some(token) = token {
            command.args(["--join", &format!("https://{}", self.addresses[0])]).arg("--token-file").arg(token);
        }
        spawn_server(command, Stdio::null()).await
    }

    async fn client(&self, server: usize) -> Result<Client, BenchError> {
        connect(&self.data_dir(server).join("admin.kubeconfig")).await
    }

    async fn members(&self, server: usize) -> Result<Vec<Value>, BenchError> {
        let request = http::Request::get("/coracle/v1/members").body(Vec::new());
        let request = request.map_err(|error| BenchError::Other(error.to_string()))?;
        let list: Value = self.client(server).await?.request(request).await?;
        Ok(list["members"].as_array().cloned().unwrap_or_default())
    }

    async fn wait_for_voters(&self, server: usize) -> Result<(), BenchError> {
        while self.members(server).await?.iter().filter(|member| member["voter"] == true).count() < SERVERS {}
        Ok(())
    }

    async fn leader(&self) -> Result<usize, BenchError> {
        loop {
            let members = self.members(0).await?;
            let leader = members.iter().find(|member| member["leader"] == true);
            let name = leader.and_then(|leader| leader["server"]["name"].as_str());
            if let Some(server) = name.and_then(|name| name.parse().ok()) {
                return Ok(server);
            }
        }
    }

    /// Runs one round and returns the time for which writes were unavailable.
    async fn kill_leader(
        &mut self,
        round: usize,
        acknowledged: &mut Vec<String>,
    ) -> Result<std::time::Duration, BenchError> {
        let leader = self.leader().await?;
        let writer = configmaps(self.client((leader + 1) % SERVERS).await?);
        let write = async |number: usize| {
            let name = format!("w-{round}-{number}");
            let map = ConfigMap {
                metadata: kube::api::ObjectMeta { name: Some(name.clone()), ..Default::default() },
                ..Default::default()
            };
            writer.create(&PostParams::default(), &map).await.is_ok().then_some(name)
        };
        for number in 0..WRITES {
            acknowledged.extend(write(number).await);
        }

        if let Some(mut process) = self.processes[leader].take() {
            process.kill().await.map_err(BenchError::file("coracle"))?;
        }

        let killed_at = Instant::now();
        let mut number = WRITES;
        let elapsed = loop {
            if let Some(name) = write(number).await {
                acknowledged.push(name);
                break killed_at.elapsed();
            }
            number += 1;
        };

        self.processes[leader] = Some(self.start(leader, None).await?);
        self.wait_for_voters(leader).await?;
        Ok(elapsed)
    }
}
