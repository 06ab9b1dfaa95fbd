//! `coracle alarm`: lists and disarms store alarms.

use clap::Subcommand;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{Output, print_line},
};
use http::{Method, Request};
use server::Alarms;

/// Subcommands of `coracle alarm`.
#[derive(Debug, Subcommand)]
pub enum Alarm {
    /// List active alarms
    ///
    /// NOSPACE: writes that need more space are rejected. CORRUPT on a server: its replica is being replaced. CORRUPT
    /// on the cluster: the replicas disagree and the correct one is unknown, so all writes are rejected.
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Disarm all alarms. If the cluster is CORRUPT, this accepts the servers' current data as correct
    Disarm {
        /// Output format for the disarmed alarms
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

impl Alarm {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let (method, output, cluster) = match self {
            Self::List { output, cluster } => (Method::GET, output, cluster),
            Self::Disarm { output, cluster } => (Method::DELETE, output, cluster),
        };
        let request = Request::builder().method(method).uri("/coracle/v1/alarms").body(Vec::new())?;
        let text = cluster.client()?.request_text(request).await?;
        match output {
            Output::Json => print_line(text.trim_end()),
            Output::Table => print_table(&serde_json::from_str(&text).map_err(kube::Error::SerdeError)?),
        }
        Ok(())
    }
}

fn print_table(alarms: &Alarms) {
    print_line("ALARM    SCOPE");
    for alarm in &alarms.alarms {
        print_line(&format!("{:<9}{}", alarm.alarm, alarm.scope()));
    }
}
