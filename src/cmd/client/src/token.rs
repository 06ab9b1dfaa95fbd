//! `coracle token`: manages join tokens.

use std::collections::BTreeMap;

use bootstrap_token::{JoinRole, JoinToken, TokenRecord};
use clap::{Subcommand, ValueEnum};
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    heading,
    output::{Output, print_line},
    values::{self, parse_ttl},
};
use component_base::{Clock, OsEntropy, SystemClock};
use fleet::{Channel, SiteTemplate};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, ObjectMeta, PostParams},
};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::{ClientError, site};

/// The ConfigMap in `kube-system` that contains the cluster CA.
const CA_CONFIG_MAP: &str = "extension-apiserver-authentication";

/// The reason that a token was not created or deleted.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The cluster does not publish its CA, whose hash is part of a token.
    #[error("the ConfigMap kube-system/{CA_CONFIG_MAP} has no client-ca-file")]
    MissingCa,
    /// The published CA is not PEM.
    #[error("failed to parse client-ca-file in ConfigMap kube-system/{CA_CONFIG_MAP}: {0}")]
    InvalidCa(#[source] rustls::pki_types::pem::Error),
    /// No token has this ID.
    #[error("token {0:?} not found; run `coracle token list` to see the existing tokens")]
    NotFound(String),
}

/// Subcommands of `coracle token`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Token {
    /// Create a token and print it. It cannot be shown again
    Create {
        /// Role that the token lets a host join as
        #[arg(long, value_enum)]
        role: Role,
        /// Lifetime of the token, such as 30m, 24h or 7d; 0 never expires
        #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = parse_ttl)]
        ttl: SignedDuration,
        /// Free-form description, shown by `coracle token list`
        #[arg(long, default_value = "", value_name = "TEXT")]
        description: String,
        /// Channel that the sites of this token start to follow, as NAME:TAG. May be repeated
        #[arg(long, value_name = "CHANNEL", help_heading = heading::FLEET)]
        channel: Vec<Channel>,
        /// Label that those sites get. May be repeated
        #[arg(long, value_name = "KEY=VALUE", value_parser = values::assignment, help_heading = heading::FLEET)]
        label: Vec<(String, String)>,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// List tokens
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Delete a token so that it can no longer be used to join
    Delete {
        /// Token ID (the token's second part), or the whole token
        id: String,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// The value of `--role`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Role {
    /// A control-plane server
    Server,
    /// A worker node
    Agent,
    /// A cluster that follows the channels of this one
    Site,
}

impl Token {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::Create { role, ttl, description, channel, label, cluster } => {
                let client = cluster.client()?;
                let template = SiteTemplate { labels: label.into_iter().collect(), channels: channel, replaces: None };
                let (role, template) = match role {
                    Role::Site => {
                        site::prepare_hub(&client, &template).await?;
                        (JoinRole::Site, Some(&template))
                    }
                    _ if template != SiteTemplate::default() => {
                        return Err(CliError::Usage("--channel and --label need --role site".to_owned()).into());
                    }
                    Role::Server => (JoinRole::Server, None),
                    Role::Agent => (JoinRole::Agent, None),
                };
                let token = create(client, role, ttl, description, None, template).await?;
                print_line(&token.to_string());
                Ok(())
            }
            Self::List { output, cluster } => list(output, &cluster).await,
            Self::Delete { id, cluster } => delete(&id, &cluster).await,
        }
    }
}

fn secrets(client: kube::Client) -> Api<Secret> {
    Api::namespaced(client, bootstrap_token::NAMESPACE)
}

/// Creates a token and stores its Secret. With `member`, the token is single-use and restricted to that server name.
///
/// # Errors
/// Fails if the cluster CA cannot be read, `ttl` is too large, or the Secret cannot be created.
pub async fn create(
    client: kube::Client,
    role: JoinRole,
    ttl: SignedDuration,
    description: String,
    member: Option<String>,
    template: Option<&SiteTemplate>,
) -> Result<JoinToken, ClientError> {
    let ca_der = cluster_ca(client.clone()).await?;
    let token = JoinToken::generate(&OsEntropy, &ca_der);
    let mut record = TokenRecord::new(&token, role, expiration(SystemClock.now(), ttl)?, description, &OsEntropy);
    record.member = member;
    let mut data = record.data();
    data.extend(template.map(|template| (SiteTemplate::KEY.to_owned(), serde_json::json!(template).to_string())));

    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(format!("{}{}", bootstrap_token::SECRET_PREFIX, token.id())),
            namespace: Some(bootstrap_token::NAMESPACE.to_owned()),
            ..ObjectMeta::default()
        },
        type_: Some(bootstrap_token::SECRET_TYPE.to_owned()),
        string_data: Some(data),
        ..Secret::default()
    };
    secrets(client).create(&PostParams::default(), &secret).await?;
    Ok(token)
}

/// Fetches the cluster CA certificate (DER).
async fn cluster_ca(client: kube::Client) -> Result<Vec<u8>, ClientError> {
    let map = Api::<ConfigMap>::namespaced(client, "kube-system").get(CA_CONFIG_MAP).await?;
    let pem = map.data.as_ref().and_then(|data| data.get("client-ca-file"));
    let pem = pem.ok_or(TokenError::MissingCa)?;
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(TokenError::InvalidCa)?;
    Ok(der.to_vec())
}

async fn list(output: Output, cluster: &ClusterOptions) -> Result<(), ClientError> {
    let params = ListParams::default().fields(&format!("type={}", bootstrap_token::SECRET_TYPE));
    let tokens = secrets(cluster.client()?).list(&params).await?;
    let now = SystemClock.now();
    let rows: Vec<Row> = tokens.iter().map(|secret| Row::from_secret(secret, now)).collect();
    match output {
        Output::Json => print_line(&serde_json::Value::from_iter(rows.iter().map(Row::json)).to_string()),
        Output::Table => table(&rows).iter().for_each(|line| print_line(line)),
    }
    Ok(())
}

async fn delete(id: &str, cluster: &ClusterOptions) -> Result<(), ClientError> {
    // Accept a whole token as well as its ID.
    let id = id.parse::<JoinToken>().map_or_else(|_| id.to_owned(), |token| token.id().to_owned());
    let name = format!("{}{id}", bootstrap_token::SECRET_PREFIX);
    match secrets(cluster.client()?).delete(&name, &DeleteParams::default()).await {
        Ok(_) => {
            print_line(&format!("deleted {id}"));
            Ok(())
        }
        Err(kube::Error::Api(status)) if status.code == 404 => Err(TokenError::NotFound(id).into()),
        Err(error) => Err(error.into()),
    }
}

/// A row of `coracle token list`.
struct Row {
    id: String,
    role: &'static str,
    expiration: Option<Timestamp>,
    expired: bool,
    description: String,
}

impl Row {
    fn from_secret(secret: &Secret, now: Timestamp) -> Self {
        let empty = BTreeMap::new();
        let data = secret.data.as_ref().unwrap_or(&empty);
        let record =
            TokenRecord::from_fields(|key| data.get(key).and_then(|value| String::from_utf8(value.0.clone()).ok()));
        let name = secret.name_any();
        let id = name.strip_prefix(bootstrap_token::SECRET_PREFIX).unwrap_or(&name).to_owned();
        match record {
            Ok(record) => Self {
                id,
                role: record.role.as_str(),
                expiration: record.expiration,
                expired: record.expiration.is_some_and(|at| now >= at),
                description: match (&record.member, &record.used_by) {
                    (Some(name), Some(address)) => format!("used by server {name} at {address}"),
                    (Some(name), None) => format!("for server {name}"),
                    (None, _) => record.description,
                },
            },
            // A malformed Secret authenticates no one. List it so that it can be deleted.
            Err(error) => {
                Self { id, role: "<broken>", expiration: None, expired: true, description: error.to_string() }
            }
        }
    }

    fn json(&self) -> serde_json::Value {
        serde_json::json!({"id": self.id, "role": self.role, "expired": self.expired, "description": self.description,
            "expiration": self.expiration.map(|at| at.to_string())})
    }

    fn expires(&self) -> String {
        match self.expiration {
            None => "never".to_owned(),
            Some(at) if self.expired => format!("{at} (expired)"),
            Some(at) => at.to_string(),
        }
    }
}

fn table(rows: &[Row]) -> Vec<String> {
    let line = |id: &str, role: &str, expires: &str, description: &str| {
        format!("{id:<8}{role:<10}{expires:<32}{description}").trim_end().to_owned()
    };
    let head = line("ID", "ROLE", "EXPIRES", "DESCRIPTION");
    let rows = rows.iter().map(|row| line(&row.id, row.role, &row.expires(), &row.description));
    std::iter::once(head).chain(rows).collect()
}

/// Returns the expiry, in whole seconds, of a token created at `now`.
fn expiration(now: Timestamp, ttl: SignedDuration) -> Result<Option<Timestamp>, ClientError> {
    if ttl.is_zero() {
        return Ok(None);
    }
    let end = now.as_second().checked_add(ttl.as_secs()).and_then(|second| Timestamp::from_second(second).ok());
    end.map(Some).ok_or_else(|| CliError::Usage("--ttl is too large; use 0 for no expiry".to_owned()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_accepts_integer_with_unit_or_zero() {
        for (text, seconds) in [("90s", 90), ("30m", 1800), ("24h", 86_400), ("7d", 604_800), ("0", 0)] {
            assert_eq!(parse_ttl(text), Ok(SignedDuration::from_secs(seconds)), "{text}");
        }
        for text in ["", "h", "-1h", "0h", "1.5h", "24", "1w", "9223372036854775807d", "1ä"] {
            assert!(parse_ttl(text).expect_err("invalid TTL").contains("30m"), "{text}");
        }
    }

    #[test]
    fn expiration_is_now_plus_ttl_or_never() {
        let now = Timestamp::from_second(1000).expect("valid timestamp");
        let after = |seconds| expiration(now, SignedDuration::from_secs(seconds)).expect("TTL is in range");
        assert_eq!(after(60), Timestamp::from_second(1060).ok());
        assert_eq!(after(0), None);
        assert!(expiration(now, SignedDuration::MAX).is_err());
    }
}
