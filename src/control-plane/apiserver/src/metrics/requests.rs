//! The `apiserver_request_*` metrics. A request finds all its series with one lookup.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use component_base::metrics::request_histogram;
use http::{HeaderMap, Response, Uri, header};
use parking_lot::{Mutex, RwLock};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet},
    metrics::{MetricType, histogram::Histogram},
};

use super::Timing;
use crate::{chain::RequestInfo, resources::Table};

/// Beyond this many label sets, requests are counted without their resource.
const SERIES_MAX: usize = 10_000;
const LABELS: [&str; 7] = ["verb", "scope", "dry_run", "group", "version", "resource", "subresource"];
/// The number of [`LABELS`] whose values a client cannot choose freely.
const BOUNDED_LABELS: usize = 3;

/// Marks a response by which the server rejected or abandoned a request to protect itself.
#[derive(Debug, Clone, Copy)]
pub struct Terminated;

/// The values of `LABELS`, separated by commas.
#[derive(Debug)]
pub struct RequestLabels(String);

impl RequestLabels {
    /// Derives the labels of a request.
    pub fn new(info: &RequestInfo, uri: &Uri, headers: &HeaderMap) -> Self {
        let scope = match info {
            RequestInfo { is_resource: false, .. } => "",
            _ if !info.name.is_empty() || info.verb == "create" => "resource",
            _ if !info.namespace.is_empty() => "namespace",
            _ => "cluster",
        };
        let dry_run = if uri.query().is_some_and(|query| query.contains("dryRun=All")) { "All" } else { "" };

        let resource = [&*info.group, &info.version, &info.resource, &info.subresource];
        // The client chooses these, and a comma separates the labels.
        let is_plain = |name: &&str| {
            name.len() < 256 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        };
        let [group, version, resource, subresource] = if resource.iter().all(is_plain) { resource } else { [""; 4] };
        Self([verb(info, headers), scope, dry_run, group, version, resource, subresource].join(","))
    }

    fn is_served(&self, table: &Table) -> bool {
        let [.., group, version, resource, subresource] = values(&self.0);
        let resource = table.find(group, version, resource);
        resource.is_some_and(|resource| {
            subresource.is_empty() || resource.subresources.iter().any(|it| it.name == subresource)
        })
    }
}

fn values(labels: &str) -> [&str; LABELS.len()] {
    let mut values = labels.split(',');
    LABELS.map(|_| values.next().unwrap_or_default())
}

/// Returns kube-apiserver's `verb` label, which is mostly the HTTP method.
fn verb(info: &RequestInfo, headers: &HeaderMap) -> &'static str {
    let is_apply = || {
        headers.get(header::CONTENT_TYPE).is_some_and(|media| media.as_bytes().starts_with(b"application/apply-patch"))
    };
    match info.verb.as_str() {
        _ if matches!(info.subresource.as_str(), "exec" | "attach" | "portforward" | "proxy") => "CONNECT",
        "get" => "GET",
        "list" => "LIST",
        "watch" => "WATCH",
        "create" | "post" => "POST",
        "update" | "put" => "PUT",
        "patch" if is_apply() => "APPLY",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        _ => "other",
    }
}

#[derive(Debug, Default)]
struct Series {
    /// Status code, responses, and terminations among them.
    codes: Vec<(u16, u64, u64)>,
    /// The whole duration and the SLI. Watches and streams have none.
    durations: Option<[Histogram; 2]>,
    /// Shared by all series with the same operation and resource.
    transactions: Option<Histogram>,
}

type TransactionLabels = [(&'static str, String); 3];

/// Counts and times requests.
#[derive(Debug, Clone, Default)]
pub struct RequestMetrics {
    series: Arc<RwLock<HashMap<String, Mutex<Series>>>>,
    transactions: Arc<Mutex<HashMap<TransactionLabels, Histogram>>>,
}

impl RequestMetrics {
    /// Records a request whose response is about to be sent.
    pub fn record<B>(
        &self,
        labels: RequestLabels,
        response: &Response<B>,
        elapsed: Duration,
        timing: &Timing,
        table: impl FnOnce() -> Arc<Table>,
    ) {
        let update = |labels: &str, series: &mut Series| {
            let code = response.status().as_u16();
            let index = series.codes.iter().position(|counts| counts.0 == code).unwrap_or_else(|| {
                series.codes.push((code, 0, 0));
                series.codes.len() - 1
            });
            series.codes[index].1 += 1;
            series.codes[index].2 += u64::from(response.extensions().get::<Terminated>().is_some());

            if !labels.starts_with("WATCH") && !labels.starts_with("CONNECT") {
                let [duration, sli] =
                    series.durations.get_or_insert_with(|| [request_histogram(), request_histogram()]);
                duration.observe(elapsed.as_secs_f64());
                sli.observe(elapsed.saturating_sub(timing.excluded).as_secs_f64());
            }
            for elapsed in &timing.transactions {
                series.transactions.get_or_insert_with(|| self.transactions_of(labels)).observe(elapsed.as_secs_f64());
            }
        };
        if let Some(series) = self.series.read().get(&labels.0) {
            return update(&labels.0, &mut series.lock());
        }

        // Requests for resources that do not exist must not create series. Only an aggregated API knows its subresources.
        let is_known = response.status().is_success() || labels.is_served(&table());
        let all = self.series.read();
        let labels = if is_known && all.len() < SERIES_MAX {
            labels.0
        } else {
            values(&labels.0)[..BOUNDED_LABELS].join(",") + &",".repeat(LABELS.len() - BOUNDED_LABELS)
        };
        if let Some(series) = all.get(&labels) {
            return update(&labels, &mut series.lock());
        }

        drop(all);
        update(&labels, self.series.write().entry(labels.clone()).or_default().get_mut());
    }

    /// Removes the series of a resource in all its versions.
    pub fn remove_resource(&self, group: &str, resource: &str) {
        self.series.write().retain(|labels, _| {
            let [.., series_group, _, series_resource, _] = values(labels);
            (series_group, series_resource) != (group, resource)
        });
        self.transactions.lock().retain(|[_, (_, series_group), (_, series_resource)], _| {
            (series_group.as_str(), series_resource.as_str()) != (group, resource)
        });
    }

    fn transactions_of(&self, labels: &str) -> Histogram {
        let [verb, _, _, group, _, resource, subresource] = values(labels);
        let operation = match (verb, subresource) {
            ("POST", "") => "create",
            ("DELETE", _) => "delete",
            _ => "update",
        };
        let labels = [("operation", operation), ("group", group), ("resource", resource)]
            .map(|(key, value)| (key, value.to_owned()));
        self.transactions.lock().entry(labels).or_insert_with(request_histogram).clone()
    }
}

/// Encodes the `apiserver_request_*` metrics.
impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let all = self.series.read();
        let pairs =
            |labels| LABELS.into_iter().zip(values(labels)).chain([("component", "apiserver")]).collect::<Vec<_>>();

        for (name, help, is_terminations) in [
            ("request", "API requests handled.", false),
            ("request_terminations", "Requests that flow control rejected or that timed out.", true),
        ] {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, series) in &*all {
                for &(code, responses, terminations) in &series.lock().codes {
                    let count = if is_terminations { terminations } else { responses };
                    if count > 0 {
                        let labels = (pairs(labels), [("code", code)]);
                        family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
                    }
                }
            }
        }

        let durations = [
            ("request_duration_seconds", "Time from receiving a request to sending its response headers."),
            ("request_sli_duration_seconds", "The request duration without webhooks and flow control queues."),
        ];
        for (index, (name, help)) in durations.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
            for (labels, series) in &*all {
                if let Some(durations) = &series.lock().durations {
                    durations[index].encode(family.encode_family(&pairs(labels))?)?;
                }
            }
        }
        Ok(())
    }
}

/// Encodes `etcd_request_duration_seconds`.
#[derive(Debug)]
pub struct TransactionCollector(pub RequestMetrics);

impl Collector for TransactionCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Duration of the store transactions of API requests.";
        let mut family = encoder.encode_descriptor("request_duration_seconds", help, None, MetricType::Histogram)?;
        self.0
            .transactions
            .lock()
            .iter()
            .try_for_each(|(labels, durations)| durations.encode(family.encode_family(labels)?))
    }
}
