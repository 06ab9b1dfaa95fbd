//! `coracle member`: the servers of a cluster.

use std::path::PathBuf;

use ::server::Members;
use bootstrap_token::JoinRole;
use clap::{Args, Subcommand, ValueEnum};
use http::{Method, Request};
use jiff::SignedDuration;
use serde_json::json;

use crate::{
    CliError,
    cluster::{ClusterOptions, local_server},
    context::{advise, say},
    token,
};

/// More voters make writes slower and nothing safer: no more are let vote.
const MOST_VOTERS: usize = 7;

/// The servers of a cluster.
#[derive(Debug, Subcommand)]
pub enum Member {
    /// Let a server join: prints a token that is good once, for the server of this name, and says what to run there. It becomes
    /// a member, and is given its number, when it comes
    Add {
        /// What the new server is called
        name: String,
        /// How long the token is good for: 30m, 24h, 7d; 0 for ever
        #[arg(long, default_value = "24h", value_name = "TIME", value_parser = token::time_to_live)]
        ttl: SignedDuration,
        #[command(flatten)]
        reader: Reader,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// List the servers
    List {
        /// How they are shown
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Remove a server for good: its copy is worthless from then on, and its number never comes back
    Remove {
        /// Its number
        id: u64,
        #[command(flatten)]
        reader: Reader,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Let a server that only learns vote now, rather than when the number of voters stays odd
    Promote {
        /// Its number
        id: u64,
        /// Also where the number of voters becomes even
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        reader: Reader,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Make a server that is left the only one, where most are lost for good. It must not run, on its machine this is run; the others
    /// never come back as who they were
    Reset {
        /// Where it keeps its state; as in the configuration file unless given
        #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
        data_dir: Option<PathBuf>,
        /// Also where another server seems to answer
        #[arg(long)]
        force: bool,
    },
    /// Let another server lead
    TransferLeader {
        /// Its number
        id: u64,
        #[command(flatten)]
        reader: Reader,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

/// Who reads what a change says.
#[derive(Debug, Args)]
pub struct Reader {
    /// `json` for programs
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl Reader {
    /// Says what was done: in words, or as the cluster answered.
    fn tell(&self, answer: &str, words: &str) {
        say(if self.output.is_some() { answer.trim_end() } else { words });
    }
}

impl Member {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        match self {
            Self::Add { name, ttl, reader, cluster } => add(name, ttl, &reader, &cluster).await?,
            Self::List { output, cluster } => match output {
                Output::Json => say(send(&cluster, Method::GET, "").await?.trim_end()),
                Output::Table => {
                    let members = list(&cluster).await?;
                    if let Some(why) = &members.outdated {
                        advise(&format!("This is what the server knew last: {why}"));
                    }
                    table(&members);
                }
            },
            Self::Remove { id, reader, cluster } => {
                // Before: it may be the one that is asked.
                let members = list(&cluster).await?.members;
                let answer = send(&cluster, Method::DELETE, &format!("/{id}")).await?;
                reader.tell(&answer, &format!("server {id} is removed"));
                let left: Vec<_> = members.iter().filter(|member| member.id != id).collect();
                if left.len().is_multiple_of(2) && left.iter().all(|member| member.voter) {
                    let voters = left.len();
                    advise(&format!(
                        "{voters} servers vote now, which bear no more failures than one less: add one, or remove another."
                    ));
                }
            }
            Self::Promote { id, force, reader, cluster } => {
                let answer = send(&cluster, Method::POST, &format!("/{id}/promote?force={force}")).await?;
                reader.tell(&answer, &format!("server {id} votes"));
            }
            Self::Reset { data_dir, force } => reset(data_dir, force).await?,
            Self::TransferLeader { id, reader, cluster } => {
                let answer = send(&cluster, Method::POST, &format!("/{id}/lead")).await?;
                reader.tell(&answer, &format!("server {id} leads"));
            }
        }
        Ok(())
    }
}

async fn send(cluster: &ClusterOptions, method: Method, path: &str) -> Result<String, CliError> {
    let request = Request::builder().method(method).uri(format!("/coracle/v1/members{path}")).body(Vec::new());
    let request = request.map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(cluster.client()?.request_text(request).await?)
}

/// The servers of a cluster.
///
/// # Errors
/// When it does not tell.
pub async fn list(cluster: &ClusterOptions) -> Result<Members, CliError> {
    let text = send(cluster, Method::GET, "").await?;
    Ok(serde_json::from_str(&text).map_err(kube::Error::SerdeError)?)
}

async fn add(name: String, ttl: SignedDuration, reader: &Reader, cluster: &ClusterOptions) -> Result<(), CliError> {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '.' | '_');
    if name.is_empty() || name.starts_with('-') || !name.chars().all(plain) {
        return Err(CliError::Usage(format!("{name:?} is no name of a server: it is of letters, digits, -, . and _")));
    }
    let members = list(cluster).await?.members;
    if let Some(same) = members.iter().find(|member| member.server.name == name) {
        return Err(CliError::Usage(format!(
            "there is a server {name:?} already, number {} at {}: choose another name, or remove that one first with \
             `coracle member remove {}` when it is gone for good",
            same.id, same.server.api_address, same.id
        )));
    }
    let token = token::create(cluster.client()?, JoinRole::Server, ttl, String::new(), Some(name.clone())).await?;
    let urls: Vec<String> = members.iter().map(|member| format!("https://{}", member.server.api_address)).collect();
    let voters = members.iter().filter(|member| member.voter).count();
    advise("Put the token into a file on the new machine, and run there:");
    advise(&format!(
        "  coracle server --server-name {name} --listen ADDRESS:6443 --join {} --token-file FILE",
        urls.join(",")
    ));
    advise(&outlook(voters, members.len() - voters));
    if members.iter().all(|member| ::server::is_loopback(&member.server.api_address)) {
        advise("From another machine this cluster is not reached: start it with --listen ADDRESS:6443 before.");
    }
    let token = token.to_string();
    reader.tell(&json!({"name": name, "token": token, "servers": urls}).to_string(), &token);
    Ok(())
}

async fn reset(data_dir: Option<PathBuf>, force: bool) -> Result<(), CliError> {
    let data_dir = data_dir.map_or_else(local_server, Ok)?;
    let others = ::server::reset_members(&data_dir, force).await?;
    let names: Vec<&str> = others.iter().map(|member| member.server.name.as_str()).collect();
    say(&format!("removed {}", names.join(", ")));
    advise(
        "Start this server: it leads at once. Never start the others with the data that they had: on each machine that has it still,",
    );
    advise("empty the data directory first. Then let them join anew, with `coracle member add`.");
    Ok(())
}

/// What becomes of one more server where so many vote and so many learn.
fn outlook(voters: usize, learners: usize) -> String {
    let wanted = if voters.is_multiple_of(2) { 1 } else { 2 };
    if voters + wanted > MOST_VOTERS {
        return format!(
            "It will learn and not vote: {voters} servers vote, and more make writes slower and nothing safer."
        );
    }
    match (learners + 1).cmp(&wanted) {
        std::cmp::Ordering::Less => format!(
            "It will learn, and vote together with one more: {} servers that vote bear no more failures than {voters}.",
            voters + 1
        ),
        _ => format!("It will vote as soon as it has caught up: {} servers do then.", voters + wanted),
    }
}

fn table(members: &Members) {
    let wide = members.members.iter().map(|member| member.server.name.len()).max().unwrap_or(0).max(4);
    let address = members.members.iter().map(|member| member.server.api_address.len()).max().unwrap_or(0).max(7);
    say(&format!("{:<6}{:<wide$}  {:<address$}  ROLE", "ID", "NAME", "ADDRESS"));
    for member in &members.members {
        let role = match (member.leader, member.voter) {
            _ if member.corrupt => "out of service: its copy is wrong, and is being replaced",
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let (name, at) = (&member.server.name, &member.server.api_address);
        let silent = if member.silent { ", does not answer" } else { "" };
        say(&format!("{:<6}{name:<wide$}  {at:<address$}  {role}{silent}", member.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_adds_a_server_is_told_whether_it_will_vote() {
        for (voters, learners, said) in [
            (1, 0, "vote together with one more: 2 servers that vote bear no more failures than 1"),
            (1, 1, "3 servers do then"),
            (2, 0, "3 servers do then"),
            (3, 0, "4 servers that vote bear no more failures than 3"),
            (7, 0, "7 servers vote, and more make writes slower"),
        ] {
            assert!(outlook(voters, learners).contains(said), "{voters} {learners}: {}", outlook(voters, learners));
        }
    }
}
