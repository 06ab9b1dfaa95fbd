//! Cluster membership: joining and removing servers with the same `coracle` subcommands that an operator uses.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{Cluster, ClusterResult, Host, STEP_TIMEOUT, Server, context, poll_delay};
use crate::machines::conditions::Condition;

/// An entry in the Raft member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The Raft member ID.
    pub id: u64,
    /// The server's index.
    pub server: Server,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
}

impl Cluster {
    /// Joins a server that has no state to the cluster, using a join token and the servers in `through`.
    ///
    /// Each retry starts from an empty data directory, because a server that crashed after being added does not know
    /// its member ID.
    ///
    /// # Errors
    /// Fails if the server is still not ready after [`STEP_TIMEOUT`] and one last attempt.
    pub async fn join(&self, server: Server, through: &[Server]) -> ClusterResult {
        let started = Instant::now();
        loop {
            let cause = match self.try_join(server, through).await {
                Ok(()) => return Ok(()),
                Err(cause) => cause,
            };
            if started.elapsed() > STEP_TIMEOUT {
                return Err(format!("failed to join s{}: {cause}", server + 1));
            }
            self.discard(server, through).await?;
        }
    }

    async fn try_join(&self, server: Server, through: &[Server]) -> ClusterResult {
        let token = self.token(through, "server").await?;
        self.start(Host::Server(server), Some((&token, through))).await?;
        self.ready(Host::Server(server)).await
    }

    /// Creates a join token for `role` (`server` or `agent`) and returns the file that holds it.
    ///
    /// # Errors
    /// Fails if no token is created within [`STEP_TIMEOUT`].
    pub async fn token(&self, through: &[Server], role: &str) -> ClusterResult<PathBuf> {
        let text = self.subcommand(through, &["token", "create", "--role", role]).await?;
        let file = self.dir.join(format!("{role}-token"));
        context("failed to write the token file", fs::write(&file, text))?;
        Ok(file)
    }

    /// Runs a `coracle` subcommand as admin against each server in turn until it succeeds, and returns its stdout.
    ///
    /// # Errors
    /// Returns the last error if no attempt succeeds within [`STEP_TIMEOUT`].
    pub async fn subcommand(&self, through: &[Server], arguments: &[&str]) -> ClusterResult<String> {
        let started = Instant::now();
        let mut last_error = "no server to try".to_owned();
        for server in through.iter().cycle() {
            match self.try_subcommand(*server, arguments).await {
                Ok(text) => return Ok(text),
                Err(cause) => last_error = cause,
            }
            if started.elapsed() > STEP_TIMEOUT {
                break;
            }
            poll_delay().await;
        }

        Err(format!("coracle {arguments:?}: {last_error}"))
    }

    /// Runs a `coracle` subcommand once as admin against one server, and returns its stdout.
    ///
    /// # Errors
    /// Returns the command's stderr if it fails.
    pub async fn try_subcommand(&self, through: Server, arguments: &[&str]) -> ClusterResult<String> {
        let admin_kubeconfig = self.admin_kubeconfig(through);
        let admin_kubeconfig =
            admin_kubeconfig.to_str().ok_or_else(|| format!("{} is not valid UTF-8", admin_kubeconfig.display()))?;
        self.local(&[arguments, &["--kubeconfig", admin_kubeconfig]].concat()).await
    }

    /// Runs `coracle` in the clients' network namespace and returns its stdout.
    ///
    /// # Errors
    /// Returns the command's stderr if it fails.
    pub async fn local(&self, arguments: &[&str]) -> ClusterResult<String> {
        let mut command = tokio::process::Command::new(&self.versions[0]);
        command.args(arguments).kill_on_drop(true);
        let output = tokio::time::timeout(Duration::from_secs(30), command.output()).await;
        let output = context("failed to run coracle", output.map_err(|_| "timed out after 30 s".to_owned())?)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    async fn get(&self, through: Server, path: &str) -> ClusterResult<Value> {
        let request = http::Request::get(path).body(Vec::new()).expect("a request");
        let client = self.client(through);
        let response = tokio::time::timeout(Duration::from_secs(5), client.request::<Value>(request)).await;
        response.map_err(|_| "request timed out".to_owned())?.map_err(|error| error.to_string())
    }

    /// The current members. Unlike [`Self::members`], this fails on a partitioned server instead of returning a stale
    /// list.
    async fn current_members(&self, through: Server) -> ClusterResult<Vec<Member>> {
        // A linearizable read forces the server to catch up with the leader first.
        self.get(through, "/api/v1/namespaces/default").await?;
        self.members(through).await
    }

    /// The members according to one server, which may be stale.
    ///
    /// # Errors
    /// Fails if the request fails or times out.
    pub async fn members(&self, through: Server) -> ClusterResult<Vec<Member>> {
        let list = self.get(through, "/coracle/v1/members").await?;
        let members = list["members"].as_array().cloned().unwrap_or_default();

        let parse_member = |member: &Value| {
            let name = member["server"]["name"].as_str()?;
            Some(Member {
                id: member["id"].as_u64()?,
                server: name.strip_prefix('s')?.parse::<usize>().ok()?.checked_sub(1)?,
                voter: member["voter"] == true,
                leader: member["leader"] == true,
            })
        };
        Ok(members.iter().filter_map(parse_member).collect())
    }

    /// Waits until a server reports exactly `count` members, all voters, and one leader.
    ///
    /// # Errors
    /// Fails after [`STEP_TIMEOUT`].
    pub async fn wait_for_voters(&self, through: Server, count: usize) -> ClusterResult {
        let started = Instant::now();
        loop {
            let members = self.members(through).await;
            if let Ok(members) = &members
                && members.len() == count
                && members.iter().all(|member| member.voter)
                && members.iter().filter(|member| member.leader).count() == 1
            {
                return Ok(());
            }

            if started.elapsed() > STEP_TIMEOUT {
                return Err(format!("expected {count} voters and a leader, but s{} reports {members:?}", through + 1));
            }
            poll_delay().await;
        }
    }

    /// Waits until the promotion of a new server to voter is committed. Only then can another server safely lose its
    /// disk.
    ///
    /// # Errors
    /// Fails after [`STEP_TIMEOUT`].
    pub async fn wait_until_voter(&self, server: Server, through: &[Server]) -> ClusterResult {
        let started = Instant::now();
        for other in through.iter().cycle() {
            let members = self.current_members(*other).await;
            let voter = members.iter().flatten().find(|member| member.server == server && member.voter);
            let id = voter.map(|member| member.id.to_string());

            // The member list shows a promotion as soon as it is proposed, but the previous voters are needed until it
            // commits. A repeated promotion succeeds only after the commit.
            if let Some(id) = id
                && self.try_subcommand(*other, &["member", "promote", &id]).await.is_ok()
            {
                return Ok(());
            }

            if started.elapsed() > STEP_TIMEOUT {
                return Err(format!(
                    "s{} joined but is not a voter according to s{}: {members:?}",
                    server + 1,
                    other + 1
                ));
            }
            poll_delay().await;
        }

        Err("no server to query for members".to_owned())
    }

    /// Removes a server, running or not, from the cluster through other servers and wipes its data directory.
    ///
    /// # Errors
    /// Fails if it is still a member after [`STEP_TIMEOUT`].
    pub async fn discard(&self, server: Server, through: &[Server]) -> ClusterResult {
        // A removed member is allowed to exit, which stops its Pods.
        let _stopping = self.machine(Host::Server(server)).conditions().begin(Condition::RuntimeStopping);
        if let Some(process) = &*self.servers[server].lock().await {
            process.allow_exit();
        }

        let started = Instant::now();
        for other in through.iter().cycle() {
            let members = self.current_members(*other).await;
            if let Ok(members) = &members {
                let Some(member) = members.iter().find(|member| member.server == server) else { break };
                // The removal can commit even if the command fails, so the next member list decides.
                let _ = self.try_subcommand(*other, &["member", "remove", &member.id.to_string()]).await;
            }
            if started.elapsed() > STEP_TIMEOUT {
                return Err(format!("failed to remove s{} through s{}: {members:?}", server + 1, other + 1));
            }
            poll_delay().await;
        }

        self.wipe(server).await
    }
}
