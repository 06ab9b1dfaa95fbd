//! `coracle kubeconfig --user`: a kubeconfig with its own credentials, for another host.

use std::{net::SocketAddr, ops::RangeInclusive};

use clap::{ArgGroup, Args};
use cli_base::{
    cluster::{ClusterOptions, invalid},
    output::{print_hint, print_line},
    values::{self, parse_ttl},
};
use http::Uri;
use jiff::SignedDuration;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Api, Client};
use serde_json::json;
use server::{Member, is_loopback};
use yaml::Value;

use super::{AccessError, access::Grant};
use crate::HostError;

const HEADING: &str = "Access from another host";
/// A name in every server's certificate.
const TLS_SERVER_NAME: &str = "kubernetes";
/// The limits of a TokenRequest.
const TTL_SECONDS: RangeInclusive<i64> = 600..=1 << 32;

/// The options that grant and revoke access.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("scope").args(["namespace", "all_namespaces"]).requires("person")))]
#[command(group(ArgGroup::new("person").args(["user", "revoke"]).conflicts_with("for_user")))]
pub struct Remote {
    /// Issue revocable credentials for this person, instead of printing the administrator's
    #[arg(long, value_name = "NAME", value_parser = values::namespace, requires = "scope", help_heading = HEADING)]
    user: Option<String>,
    /// Limit the access to the apps of this namespace, which is created if missing
    #[arg(short, long, value_parser = values::namespace, help_heading = HEADING)]
    namespace: Option<String>,
    /// Give administrator access to the whole cluster
    #[arg(short = 'A', long, help_heading = HEADING)]
    all_namespaces: bool,
    /// Lifetime of the credentials, such as 12h or 30d
    #[arg(long, default_value = "90d", value_name = "DURATION", value_parser = ttl, requires = "user", help_heading = HEADING)]
    ttl: SignedDuration,
    /// URL at which the other host reaches the API server. Defaults to a server's own address
    #[arg(long, value_name = "URL", value_parser = server_url, requires = "user", help_heading = HEADING)]
    server: Option<String>,
    /// Invalidate all credentials of this person, or those for --namespace
    #[arg(long, value_name = "NAME", value_parser = values::namespace, conflicts_with_all = ["output", "merge"], help_heading = HEADING)]
    revoke: Option<String>,
}

impl Remote {
    /// Runs `--revoke`, and returns whether it was given.
    pub async fn revoke(&self, cluster: &ClusterOptions) -> Result<bool, HostError> {
        let Some(user) = &self.revoke else { return Ok(false) };
        for name in self.grant(user).revoke(&cluster.client()?).await? {
            print_line(&format!("revoked {name}"));
        }
        Ok(true)
    }

    /// Runs `--user`, if it was given, and returns the user's kubeconfig. The first cluster of `admin` provides the
    /// CA.
    pub async fn issue(
        &self,
        cluster: &ClusterOptions,
        admin: &Value,
        members: &[Member],
    ) -> Result<Option<Value>, HostError> {
        let Some(user) = &self.user else { return Ok(None) };
        let path = cluster.select()?.path;
        let ca = admin["clusters"][0]["cluster"]["certificate-authority-data"].as_str();
        let ca = ca.ok_or_else(|| invalid(&path, "the cluster has no certificate-authority-data"))?;

        let client = cluster.client()?;
        let url = match &self.server {
            Some(url) => url.clone(),
            None => format!("https://{}", reachable_address(&client, members).await?),
        };
        let mut server = json!({"server": url, "certificate-authority-data": ca});
        if self.server.is_some() {
            server["tls-server-name"] = TLS_SERVER_NAME.into();
        }

        let grant = self.grant(user);
        grant.apply(&client).await?;
        let (token, expiry) = grant.token(&client, self.ttl).await?;
        let scope = describe(grant.namespace);
        print_hint(&format!("{user} has access to {scope} at {url} until {expiry}"));
        for other in grant.others(&client).await? {
            let namespace = other.split_once('.').map(|(_, namespace)| namespace);
            print_hint(&format!("warning: {user} keeps the earlier access to {}", describe(namespace)));
        }
        print_hint(&format!("Revoke it with `coracle kubeconfig --revoke {user}`"));

        // The names differ between clusters and grants, so that these kubeconfigs can be merged.
        let name = format!("{}@{}", grant.name(), url.trim_start_matches("https://"));
        let context = json!({"cluster": name, "user": name, "namespace": grant.namespace.unwrap_or("default")});
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": server}],
            "contexts": [{"name": name, "context": context}],
            "current-context": name,
            "users": [{"name": name, "user": {"token": token}}],
        });
        Ok(Some(yaml::from_str(&kubeconfig.to_string()).map_err(|error| invalid(&path, error))?))
    }

    fn grant<'a>(&'a self, user: &'a str) -> Grant<'a> {
        Grant { user, namespace: if self.all_namespaces { None } else { self.namespace.as_deref() } }
    }
}

fn describe(namespace: Option<&str>) -> String {
    namespace.map_or_else(|| "all namespaces".to_owned(), |name| format!("namespace {name}"))
}

/// Returns a `HOST:PORT` other than loopback that a server's certificate covers.
async fn reachable_address(client: &Client, members: &[Member]) -> Result<String, HostError> {
    let mut advertised = members.iter().filter(|member| !member.silent).map(|member| &member.server.api_address);
    if let Some(address) = advertised.find(|address| !is_loopback(address)) {
        return Ok(address.clone());
    }

    // In the kernel datapath, a server that advertises loopback also listens on the node's IP.
    let slice = Api::<EndpointSlice>::namespaced(client.clone(), "default").get_opt("kubernetes").await?;
    let slice = json!(slice);
    let ip = slice["endpoints"][0]["addresses"][0].as_str().and_then(|ip| ip.parse().ok());
    let port = slice["ports"][0]["port"].as_u64().and_then(|port| port.try_into().ok());
    let address = ip.zip(port).map(|(ip, port)| SocketAddr::new(ip, port).to_string());
    Ok(address.filter(|address| !is_loopback(address)).ok_or(AccessError::Loopback)?)
}

fn ttl(text: &str) -> Result<SignedDuration, String> {
    let ttl = parse_ttl(text).ok().filter(|ttl| TTL_SECONDS.contains(&ttl.as_secs()));
    ttl.ok_or_else(|| "expected a duration from 10m to 49000d, such as 12h or 30d".to_owned())
}

fn server_url(text: &str) -> Result<String, String> {
    let uri = text.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https") && uri.path() == "/");
    let authority = uri.as_ref().and_then(Uri::authority).ok_or("expected https://HOST:PORT")?;
    Ok(format!("https://{authority}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::Arguments;

    #[test]
    fn access_needs_a_user_and_an_explicit_scope() {
        let parses = |line: &str| Arguments::try_parse_from(format!("coracle kubeconfig {line}").split(' ')).is_ok();
        for line in ["--merge", "--user a -n b", "--user a -A --ttl 1h --server https://c:1", "--revoke a -n b"] {
            assert!(parses(line), "{line}");
        }
        for line in ["--user a", "-n b", "--ttl 1h", "--user a -A -n b", "--user a -A --ttl 0", "--user a.b -A"] {
            assert!(!parses(line), "{line}");
        }
    }
}
