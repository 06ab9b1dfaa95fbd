//! `coracle certificate`: lists and rotates the cluster's certificates and keys.

use clap::Subcommand;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{Output, print_line},
};
use http::{Request, header};
use jiff::Timestamp;
use server::{CertificateList, RotateRequest};

const PATH: &str = "/coracle/v1/certificates";

/// Subcommands of `coracle certificate`.
#[derive(Debug, Subcommand)]
pub enum Certificate {
    /// List the CAs, the service account keys, the servers' certificates and the progress of a rotation
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Renew the certificates of all servers and nodes, or replace the CAs or the service account key
    ///
    /// Nothing restarts. A replaced key stays trusted until --finish. All servers must be running.
    Rotate {
        /// Replace all CAs
        #[arg(long)]
        ca: bool,
        /// Replace the key that signs service account tokens
        #[arg(long)]
        service_account_key: bool,
        /// Stop trusting the replaced keys. With --ca or --service-account-key, only those
        #[arg(long)]
        finish: bool,
        /// Finish even if nodes or tokens may still depend on the replaced keys
        #[arg(long, requires = "finish")]
        force: bool,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

impl Certificate {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        match self {
            Self::List { output, cluster } => list(output, &cluster).await,
            Self::Rotate { ca, service_account_key, finish, force, cluster } => {
                rotate(&RotateRequest { ca, service_account_key, finish, force }, &cluster).await
            }
        }
    }
}

async fn list(output: Output, cluster: &ClusterOptions) -> Result<(), CliError> {
    let request = Request::get(PATH).body(Vec::new()).expect("a valid request");
    let text = cluster.client()?.request_text(request).await?;
    match output {
        Output::Json => print_line(text.trim_end()),
        Output::Table => print_tables(&serde_json::from_str(&text).map_err(kube::Error::SerdeError)?),
    }
    Ok(())
}

fn print_tables(list: &CertificateList) {
    let date = |time: Timestamp| time.strftime("%F").to_string();
    print_line(&format!("{:<17}{:<10}{:<12}ID", "KEY", "STATE", "EXPIRES"));
    for key in &list.keys {
        let expires = key.expires.map_or_else(|| "never".to_owned(), date);
        print_line(&format!("{:<17}{:<10}{expires:<12}{}", key.name.as_str(), key.state, key.id));
    }

    print_line(&format!("\n{:<26}{:<13}{:<12}SERVER", "CERTIFICATE", "CA", "EXPIRES"));
    for (server, leaves) in &list.servers {
        for leaf in leaves {
            print_line(&format!("{:<26}{:<13}{:<12}{server}", leaf.name, leaf.ca.as_str(), date(leaf.expires)));
        }
    }

    if !list.pending_nodes.is_empty() {
        print_line(&format!("\nNodes that have not renewed their certificates: {}", list.pending_nodes.join(", ")));
    }
    list.warnings.iter().for_each(|warning| print_line(&format!("\nWarning: {warning}")));
}

async fn rotate(rotation: &RotateRequest, cluster: &ClusterOptions) -> Result<(), CliError> {
    let body = serde_json::to_vec(rotation).map_err(kube::Error::SerdeError)?;
    let request = Request::post(format!("{PATH}/rotate")).header(header::CONTENT_TYPE, "application/json").body(body);
    cluster.client()?.request_text(request.expect("a valid request")).await?;

    if rotation.finish {
        print_line("The replaced keys are no longer trusted.");
        return Ok(());
    }
    if rotation.ca {
        print_line(
            "The new CAs are in use, and the nodes are renewing their certificates. Replace all copies of \
            admin.kubeconfig and all users' client certificates, then run `coracle certificate rotate --ca --finish`.",
        );
    }
    if rotation.service_account_key {
        print_line(
            "New tokens are signed with the new key, and Pods receive them within a day. Then run \
            `coracle certificate rotate --service-account-key --finish`.",
        );
    }
    if !rotation.ca && !rotation.service_account_key {
        print_line("The servers have new certificates, and the nodes are renewing theirs.");
    }
    Ok(())
}
