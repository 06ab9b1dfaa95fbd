//! `coracle logs`: the logs of every container of an app's Pods.

use std::{collections::HashSet, ops::ControlFlow};

use api_client::Reflector;
use apimachinery::duration;
use clap::Args;
use cli_base::{CliError, output::print_hint};
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, ResourceExt,
    api::{ListParams, LogParams},
    runtime::watcher,
};
use rollout::logs::{self, Sink};

use super::Target;
use crate::{ClientError, events::write_log};

/// Arguments of `coracle logs`.
#[derive(Debug, Args)]
pub struct Logs {
    /// Keep printing new lines, including those of Pods that start later
    #[arg(short, long)]
    follow: bool,
    /// Number of earlier lines of each container. Defaults to all
    #[arg(long, value_name = "COUNT")]
    tail: Option<u32>,
    /// Print only the lines since a duration ago, such as 10m or 1h30m, or since an RFC 3339 time
    #[arg(long, value_name = "DURATION|TIME", value_parser = Since::parse)]
    since: Option<Since>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Since {
    /// The node subtracts them from its own clock, which also stamps the lines.
    Seconds(i64),
    Time(Timestamp),
}

/// One run of a container.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Source {
    pod: String,
    container: String,
    restart_count: i32,
    prefix: String,
}

impl Logs {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let (client, app) = self.target.get().await?;
        let api = Api::<Pod>::namespaced(client, &app.namespace);
        let selector = app.selector()?;
        let mut parameters =
            LogParams { follow: self.follow, tail_lines: self.tail.map(i64::from), ..LogParams::default() };
        match self.since {
            Some(Since::Seconds(seconds)) => parameters.since_seconds = Some(seconds),
            Some(Since::Time(time)) => parameters.since_time = Some(time),
            None => {}
        }

        let started: Vec<_> =
            api.list(&ListParams::default().labels_from(&selector)).await?.iter().flat_map(sources).collect();
        if started.is_empty() {
            print_hint(&format!("No container has started; see `coracle status {} -n {}`", app.name, app.namespace));
        }
        if !self.follow {
            let mut is_complete = true;
            for source in started {
                is_complete &= source.print(api.clone(), parameters.clone()).await;
            }
            return if is_complete { Ok(()) } else { Err(CliError::Exit(1).into()) };
        }

        let config = watcher::Config::default().labels_from(&selector);
        let mut updates = Reflector::new(api.clone(), config, |pod| Some(sources(&pod))).into_applied();
        let mut followed = HashSet::new();
        while let Some(sources) = updates.next().await {
            for source in sources.into_iter().filter(|source| followed.insert(source.clone())) {
                tokio::spawn(source.print(api.clone(), parameters.clone()));
            }
        }
        Ok(())
    }
}

impl Since {
    /// The API has whole seconds, so both forms round towards more lines.
    fn parse(text: &str) -> Result<Self, &'static str> {
        if let Some(nanoseconds @ 1..) = duration::parse_go(text) {
            return Ok(Self::Seconds((nanoseconds - 1) / 1_000_000_000 + 1));
        }
        let time = text.parse::<Timestamp>().and_then(|time| Timestamp::from_second(time.as_second()));
        time.map(Self::Time)
            .map_err(|_| "expected a duration such as 10m or 48h, or a time such as 2026-01-31T08:00:00Z")
    }
}

impl Source {
    /// Returns whether it succeeded. One unreachable node must not hide the other replicas.
    async fn print(self, api: Api<Pod>, parameters: LogParams) -> bool {
        let parameters = LogParams { container: Some(self.container), ..parameters };
        // A closed pipe only means that the reader is done.
        let write = |line: Vec<u8>| match write_log(Sink::Stdout, &line) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        };
        let copied = logs::read(&api, &self.pod, &parameters, &self.prefix, write).await;
        copied
            .inspect_err(|error| print_hint(&format!("warning: failed to read the log of {}: {error}", self.pod)))
            .is_ok()
    }
}

/// Lists the containers that have a log.
fn sources(pod: &Pod) -> Vec<Source> {
    let lists = pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    let containers: Vec<_> = lists.flatten().flatten().collect();
    let name = pod.name_any();

    let started = containers.iter().filter(|container| container.container_id.is_some());
    started
        .map(|container| Source {
            pod: name.clone(),
            container: container.name.clone(),
            restart_count: container.restart_count,
            prefix: if containers.len() == 1 { format!("[{name}] ") } else { format!("[{name}/{}] ", container.name) },
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_a_positive_duration_or_a_time() {
        assert_eq!(Since::parse("1h30m"), Ok(Since::Seconds(5400)));
        assert_eq!(Since::parse("1ms"), Ok(Since::Seconds(1)));
        assert_eq!(Since::parse("1970-01-01T01:00:00.9+01:00"), Ok(Since::Time(Timestamp::UNIX_EPOCH)));
        for invalid in ["", "10", "0s", "-5m", "2026-01-31", "2026-01-31T08:00:00", "99999999999h"] {
            assert!(Since::parse(invalid).is_err(), "{invalid}");
        }
    }
}
