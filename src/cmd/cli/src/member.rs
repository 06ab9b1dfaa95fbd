//! `coracle member`: manages the servers (Raft members) of a cluster.

use std::path::PathBuf;

use bootstrap_token::JoinRole;
use clap::{Args, Subcommand};
use cli_base::{
    CliError,
    cluster::{ClusterOptions, local_server_dir},
    output::{Output, print_hint, print_line},
    values::parse_ttl,
};
use client::token;
use http::{Method, Request};
use jiff::SignedDuration;
use serde_json::json;
use server::Members;

use crate::HostError;

/// The maximum number of voters. More would slow down writes without a useful gain in safety.
const VOTERS_MAX: usize = 7;

/// Subcommands of `coracle member`.
#[derive(Debug, Subcommand)]
pub enum Member {
    /// Create a single-use join token for a new server, and print the command to run on it
    ///
    /// The server becomes a member, and gets its ID, only when it joins.
    Add {
        /// Name of the new server
        name: String,
        /// Lifetime of the token, such as 30m, 24h or 7d; 0 never expires
        #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = parse_ttl)]
        ttl: SignedDuration,
        #[command(flatten)]
        format: OutputOption,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// List the servers
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Remove a server permanently. Its data becomes unusable and its ID is never reused
    Remove {
        /// Member ID, as shown by `coracle member list`
        id: u64,
        #[command(flatten)]
        format: OutputOption,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Promote a learner to voter now. Learners are promoted automatically when that keeps the number of voters odd
    Promote {
        /// Member ID, as shown by `coracle member list`
        id: u64,
        /// Promote even if the number of voters becomes even
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        format: OutputOption,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Recover from a permanent loss of quorum by making this server the only member
    ///
    /// Run this on the surviving server's host while the server is stopped. The other servers can only return by
    /// joining again with an empty data directory.
    Reset {
        /// Data directory of the surviving server. Defaults to the one in the configuration file
        #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
        data_dir: Option<PathBuf>,
        /// Proceed even if another server appears to be reachable, or this one has no usable copy of the key-value and
        /// SQLite data
        #[arg(long)]
        force: bool,
    },
    /// Transfer Raft leadership to another server
    TransferLeader {
        /// Member ID of the new leader
        id: u64,
        #[command(flatten)]
        format: OutputOption,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// The output option of subcommands that change membership.
#[derive(Debug, Args)]
pub struct OutputOption {
    /// Output format. Defaults to plain text
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl OutputOption {
    /// Prints `json` with `-o json`, and `message` otherwise.
    fn print(&self, json: &str, message: &str) {
        print_line(if self.output.is_some() { json.trim_end() } else { message });
    }
}

impl Member {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        match self {
            Self::Add { name, ttl, format, cluster } => add(name, ttl, &format, &cluster).await?,
            Self::List { output, cluster } => match output {
                Output::Json => print_line(send(&cluster, Method::GET, "").await?.trim_end()),
                Output::Table => {
                    let members = list(&cluster).await?;
                    if let Some(reason) = &members.outdated {
                        print_hint(&format!("This list may be out of date: {reason}"));
                    }
                    print_table(&members);
                }
            },
            Self::Remove { id, format, cluster } => {
                // List first: the server being removed may be the one that this client talks to.
                let members = list(&cluster).await?.members;
                let response = send(&cluster, Method::DELETE, &format!("/{id}")).await?;
                format.print(&response, &format!("removed server {id}"));
                let remaining: Vec<_> = members.iter().filter(|member| member.id != id).collect();
                if remaining.len().is_multiple_of(2) && remaining.iter().all(|member| member.voter) {
                    let voters = remaining.len();
                    print_hint(&format!(
                        "The cluster now has {voters} voters, which tolerate no more failures than one fewer. Add a server or remove another."
                    ));
                }
            }
            Self::Promote { id, force, format, cluster } => {
                let response = send(&cluster, Method::POST, &format!("/{id}/promote?force={force}")).await?;
                format.print(&response, &format!("promoted server {id} to voter"));
            }
            Self::Reset { data_dir, force } => reset(data_dir, force).await?,
            Self::TransferLeader { id, format, cluster } => {
                let response = send(&cluster, Method::POST, &format!("/{id}/lead")).await?;
                format.print(&response, &format!("server {id} is now the leader"));
            }
        }

        Ok(())
    }
}

async fn send(cluster: &ClusterOptions, method: Method, path: &str) -> Result<String, CliError> {
    let request = Request::builder().method(method).uri(format!("/coracle/v1/members{path}")).body(Vec::new())?;
    Ok(cluster.client()?.request_text(request).await?)
}

/// Fetches the member list.
///
/// # Errors
/// Fails if the request fails or the response is malformed.
pub async fn list(cluster: &ClusterOptions) -> Result<Members, CliError> {
    let text = send(cluster, Method::GET, "").await?;
    Ok(serde_json::from_str(&text).map_err(kube::Error::SerdeError)?)
}

async fn add(
    name: String,
    ttl: SignedDuration,
    format: &OutputOption,
    cluster: &ClusterOptions,
) -> Result<(), HostError> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '.' | '_');
    if name.is_empty() || name.starts_with('-') || !name.chars().all(is_allowed) {
        return Err(
            CliError::Usage(format!("invalid server name {name:?}: use letters, digits, '-', '.' and '_'")).into()
        );
    }

    let members = list(cluster).await?.members;
    if let Some(existing) = members.iter().find(|member| member.server.name == name) {
        return Err(HostError::MemberExists { name, id: existing.id, address: existing.server.api_address.clone() });
    }

    let token =
        token::create(cluster.client()?, JoinRole::Server, ttl, String::new(), Some(name.clone()), None).await?;
    let urls: Vec<String> = members.iter().map(|member| format!("https://{}", member.server.api_address)).collect();
    let voters = members.iter().filter(|member| member.voter).count();
    print_hint("Save the token to a file on the new host, then run there:");
    print_hint(&format!(
        "  coracle server --server-name {name} --listen ADDRESS:6443 --join {} --token-file FILE",
        urls.join(",")
    ));

    print_hint(&voter_hint(voters, members.len() - voters));
    if members.iter().all(|member| server::is_loopback(&member.server.api_address)) {
        print_hint(
            "This cluster only listens on loopback. To join from another host, first restart it with --listen ADDRESS:6443.",
        );
    }

    let token = token.to_string();
    format.print(&json!({"name": name, "token": token, "servers": urls}).to_string(), &token);
    Ok(())
}

async fn reset(data_dir: Option<PathBuf>, force: bool) -> Result<(), HostError> {
    let data_dir = data_dir.map_or_else(local_server_dir, Ok)?;
    let others = server::reset_members(&data_dir, force).await?;
    let names: Vec<&str> = others.iter().map(|member| member.server.name.as_str()).collect();
    print_line(&format!("removed {}", names.join(", ")));
    print_hint(
        "Start this server; it becomes the leader immediately. Never start the removed servers with their old data.",
    );
    print_hint("Empty their data directories first, then join them again with `coracle member add`.");
    Ok(())
}

/// Explains whether one more server will become a voter, given the current numbers of voters and learners.
fn voter_hint(voters: usize, learners: usize) -> String {
    let needed = if voters.is_multiple_of(2) { 1 } else { 2 };
    if voters + needed > VOTERS_MAX {
        return format!(
            "It will stay a learner: the cluster has {voters} voters, and more would only slow down writes."
        );
    }

    match (learners + 1).cmp(&needed) {
        std::cmp::Ordering::Less => format!(
            "It will stay a learner until one more server joins: {} voters tolerate no more failures than {voters}.",
            voters + 1
        ),
        _ => format!("It will become a voter once it has caught up, for a total of {} voters.", voters + needed),
    }
}

fn print_table(members: &Members) {
    let name_width = members.members.iter().map(|member| member.server.name.len()).max().unwrap_or(0).max(4);
    let address = members.members.iter().map(|member| member.server.api_address.len()).max().unwrap_or(0).max(7);
    print_line(&format!("{:<6}{:<name_width$}  {:<address$}  ROLE", "ID", "NAME", "ADDRESS"));

    for member in &members.members {
        let role = match (member.leader, member.voter) {
            _ if member.corrupt => "out of service: its replica is corrupt and being replaced",
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let name = &member.server.name;
        let at = &member.server.api_address;
        let state = match member {
            _ if member.disk_full => ", disk full",
            _ if member.silent => ", unreachable",
            _ => "",
        };
        print_line(&format!("{:<6}{name:<name_width$}  {at:<address$}  {role}{state}", member.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_explains_whether_new_server_will_vote() {
        for (voters, learners, expected) in [
            (1, 0, "until one more server joins: 2 voters tolerate no more failures than 1"),
            (1, 1, "a total of 3 voters"),
            (2, 0, "a total of 3 voters"),
            (3, 0, "4 voters tolerate no more failures than 3"),
            (7, 0, "has 7 voters, and more would only slow down writes"),
        ] {
            assert!(
                voter_hint(voters, learners).contains(expected),
                "{voters} {learners}: {}",
                voter_hint(voters, learners)
            );
        }
    }
}
