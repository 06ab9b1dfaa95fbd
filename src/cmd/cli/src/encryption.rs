//! `coracle encryption`: shows the encryption of Secrets at rest, and rotates its key.

use std::time::Duration;

use clap::Subcommand;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{Output, print_hint, print_line},
    values::parse_ttl,
};
use http::{Method, Request};
use jiff::SignedDuration;
use kube::Client;
use serde_json::json;
use server::{EncryptionStatus, RotationPhase};
use tokio::time::{sleep, timeout};

use crate::HostError;

/// Delay before the status is requested again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Subcommands of `coracle encryption`.
#[derive(Debug, Subcommand)]
pub enum Encryption {
    /// Show the active key and the progress of a rotation
    Status {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Re-encrypt all Secrets with a new key, and erase the old key from all servers
    ///
    /// The servers perform the rotation, and continue it after a restart or if this command is interrupted. It needs
    /// every server. If a rotation is already in progress, this waits for that one.
    Rotate {
        /// How long to wait for the rotation to complete; 0 only starts it
        #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = parse_ttl)]
        timeout: SignedDuration,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

impl Encryption {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        match self {
            Self::Status { output, cluster } => {
                let status = request(&cluster.client()?, Method::GET, "").await?;
                match output {
                    Output::Json => print_line(&json!(status).to_string()),
                    Output::Table => print_line(&describe(&status)),
                }
                Ok(())
            }
            Self::Rotate { timeout, cluster } => rotate(&cluster.client()?, timeout.unsigned_abs()).await,
        }
    }
}

async fn rotate(client: &Client, limit: Duration) -> Result<(), HostError> {
    let mut status = request(client, Method::POST, "/rotate").await?;
    if !limit.is_zero() && timeout(limit, follow(client, &mut status)).await.is_err() {
        return Err(HostError::RotationTimeout(Box::new(status)));
    }

    print_line(&describe(&status));
    print_hint(
        "New snapshots need the new key. Back up server/encryption/keys again, and keep the old copy for older ones.",
    );
    Ok(())
}

/// Updates `status` until the rotation is complete. Errors are retried, because servers may restart meanwhile.
async fn follow(client: &Client, status: &mut EncryptionStatus) {
    let mut printed = String::new();
    while status.phase != RotationPhase::Complete {
        let message = match request(client, Method::GET, &format!("?after={}", status.revision)).await {
            Ok(latest) => {
                *status = latest;
                format!("Rotation: {}", progress(status))
            }
            Err(error) => {
                sleep(RETRY_DELAY).await;
                format!("Retrying: {error}")
            }
        };

        if message != printed && status.phase != RotationPhase::Complete {
            print_hint(&message);
            printed = message;
        }
    }
}

async fn request(client: &Client, method: Method, suffix: &str) -> Result<EncryptionStatus, CliError> {
    let request = Request::builder().method(method).uri(format!("/coracle/v1/encryption{suffix}")).body(Vec::new())?;
    Ok(client.request(request).await?)
}

/// Formats the active key and the progress of a rotation, on one line each.
pub fn describe(status: &EncryptionStatus) -> String {
    let key = status.active_key.map_or_else(|| "none; Secrets are not encrypted yet".to_owned(), String::from);
    format!("Active key: {key}\nRotation: {}", progress(status))
}

fn progress(status: &EncryptionStatus) -> String {
    let phase = status.phase;
    let servers = status.waiting_for.iter();
    let servers = servers.map(|member| format!("{} (ID {})", member.server.name, member.id)).collect::<Vec<_>>();
    match (phase, servers.join(", ")) {
        (_, servers) if servers.is_empty() => format!("{phase:?}"),
        (_, servers) => format!("{phase:?}, waiting for {servers}"),
    }
}
