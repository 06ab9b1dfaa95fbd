//! Clients for the resource, custom and external metrics APIs, all reached through the API server's aggregation layer.

use apimachinery::{kinds::split_api_version, quantity::Quantity, selectors::LabelSelector};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier, MetricSpec},
    apimachinery::pkg::apis::meta::v1,
};
use kube::Client;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use service_traffic::stats::{ACTIVITY_PATH, DRAINING_PARAMETER};

use super::{
    client_errors,
    replicas::{Sample, Samples},
};
use crate::{
    framework::{Key, escape, format_selector},
    inventory::Inventory,
};

const CUSTOM: &str = "custom.metrics.k8s.io";
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];
/// The window of a sample that does not specify one.
const DEFAULT_WINDOW: SignedDuration = SignedDuration::from_mins(1);

/// The result of a metric query.
#[derive(Debug, Clone, PartialEq)]
pub enum Measurement {
    /// One sample per Pod.
    Pods(Samples),
    /// A single value, in milli-units.
    Value(i64),
}

/// A client for the three metrics APIs.
pub struct MetricsClient {
    client: Client,
    inventory: Inventory,
}

impl MetricsClient {
    /// Creates a metrics client that sends its requests with `client`.
    pub fn new(client: Client, inventory: Inventory) -> Self {
        Self { client, inventory }
    }

    /// Fetches the metric in `spec` for the Pods that match `selector`.
    ///
    /// # Errors
    /// Fails with the same message as kube-controller-manager if the metric is unavailable.
    pub async fn measure(&self, spec: &MetricSpec, namespace: &str, selector: &str) -> Result<Measurement, String> {
        if let Some(source) = &spec.resource {
            return self.resource(&source.name, None, namespace, selector).await.map(Measurement::Pods);
        }
        if let Some(source) = &spec.container_resource {
            let container = Some(source.container.as_str());
            return self.resource(&source.name, container, namespace, selector).await.map(Measurement::Pods);
        }

        if let Some(source) = &spec.pods {
            let measured = self.pods_metric(&source.metric, namespace, selector).await;
            return measured
                .map(Measurement::Pods)
                .map_err(|error| format!("unable to get metric {}: {error}", source.metric.name));
        }

        if let Some(source) = &spec.object {
            let (name, object) = (&source.metric.name, &source.described_object);
            let measured = self.object_metric(&source.metric, namespace, object).await;
            let add_context =
                |error| format!("unable to get metric {name}: {} on {namespace} {}/{error}", object.kind, object.name);
            return measured.map(Measurement::Value).map_err(add_context);
        }

        if let Some(source) = &spec.external {
            let metric = &source.metric;
            let shown = format_selector(metric.selector.as_ref());
            let add_context =
                |error| format!("unable to get external metric {namespace}/{}/{shown}: {error}", metric.name);
            return self.external(metric, namespace).await.map(Measurement::Value).map_err(add_context);
        }
        Err(format!("unknown metric source type {:?}", spec.type_))
    }

    /// Returns the number of a Service's open connections and requests in flight. If `is_draining`, all nodes must also confirm that
    /// they hold new ones.
    ///
    /// # Errors
    /// Fails unless a result of zero would be certain.
    pub async fn service_activity(&self, service: &Key, is_draining: bool) -> Result<u64, String> {
        let path = format!(
            "{ACTIVITY_PATH}/{}/{}?{DRAINING_PARAMETER}={is_draining}",
            service.namespace,
            escape(&service.name)
        );
        self.get(&path)
            .await
            .map_err(|error| client_errors::format_error(&error, "get", "services", Some(&service.name)))
    }

    async fn resource(
        &self,
        resource: &str,
        container: Option<&str>,
        namespace: &str,
        selector: &str,
    ) -> Result<Samples, String> {
        let path =
            format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?labelSelector={}", escape(selector));
        let samples = match self.get::<List<PodMetrics>>(&path).await {
            Ok(list) => samples_of(list.items, resource, container, namespace),
            Err(error) => {
                let error = client_errors::format_error(&error, "get", "pods.metrics.k8s.io", None);
                Err(format!("unable to fetch metrics from resource metrics API: {error}"))
            }
        };
        samples.map_err(|error| format!("unable to get metrics for resource {resource}: {error}"))
    }

    async fn pods_metric(&self, metric: &MetricIdentifier, namespace: &str, selector: &str) -> Result<Samples, String> {
        let path = format!(
            "namespaces/{namespace}/pods/*/{}?labelSelector={}{}",
            escape(&metric.name),
            escape(selector),
            metric_selector('&', metric.selector.as_ref())?,
        );
        let list = self.custom(&path, "pods", "*").await?;
        if list.is_empty() {
            return Err("no metrics returned from custom metrics API".to_owned());
        }
        Ok(list.into_iter().map(|value| (value.described_object.name.clone(), value.sample())).collect())
    }

    async fn object_metric(
        &self,
        metric: &MetricIdentifier,
        namespace: &str,
        object: &CrossVersionObjectReference,
    ) -> Result<i64, String> {
        let (name, query) = (escape(&metric.name), metric_selector('?', metric.selector.as_ref())?);
        let group = split_api_version(object.api_version.as_deref().unwrap_or_default()).0;
        let (path, resource) = if group.is_empty() && object.kind == "Namespace" {
            (format!("namespaces/{namespace}/metrics/{name}{query}"), "metrics".to_owned())
        } else {
            let found = self.inventory.resource_for_kind(group, &object.kind).ok_or_else(|| {
                format!(
                    "unable to map kind {} to resource: no matches for kind {:?} in group {group:?}",
                    object.kind, object.kind
                )
            })?;
            let plural = if group.is_empty() { found.plural.clone() } else { format!("{}.{group}", found.plural) };
            (format!("namespaces/{namespace}/{plural}/{}/{name}{query}", escape(&object.name)), plural)
        };
        let requested_name = if resource == "metrics" { &metric.name } else { &object.name };
        let list = self.custom(&path, &resource, requested_name).await?;
        match list.as_slice() {
            [value] => Ok(value.value.milli_value()),
            more => Err(format!(
                "unable to fetch metrics from custom metrics API: the custom metrics API server returned {} results when we asked for \
                 exactly one",
                more.len()
            )),
        }
    }

    /// Queries the custom metrics API in whichever supported version is served.
    async fn custom(&self, path: &str, resource: &str, name: &str) -> Result<Vec<MetricValue>, String> {
        let failed = |error: String| format!("unable to fetch metrics from custom metrics API: {error}");
        let group: Result<Group, _> = self.get(&format!("/apis/{CUSTOM}")).await;
        let version = match group {
            Ok(group) => group.version(),
            Err(kube::Error::Api(status)) if status.code == 404 => None,
            Err(error) => return Err(failed(client_errors::format_error(&error, "get", CUSTOM, None))),
        };
        let version = version.ok_or_else(|| failed(format!("no custom metrics API ({CUSTOM}) registered")))?;
        match self.get::<List<MetricValue>>(&format!("/apis/{CUSTOM}/{version}/{path}")).await {
            Ok(list) => Ok(list.items),
            Err(error) => {
                Err(failed(client_errors::format_error(&error, "get", &format!("{resource}.{CUSTOM}"), Some(name))))
            }
        }
    }

    async fn external(&self, metric: &MetricIdentifier, namespace: &str) -> Result<i64, String> {
        let name = escape(&metric.name);
        let query = match &metric.selector {
            Some(selector) => format!("?labelSelector={}", escape(&selector_string(selector)?)),
            None => String::new(),
        };
        let path = format!("/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}{query}");
        let list = self.get::<List<ExternalValue>>(&path).await.map_err(|error| {
            let error =
                client_errors::format_error(&error, "get", &format!("{}.external.metrics.k8s.io", metric.name), None);
            format!("unable to fetch metrics from external metrics API: {error}")
        })?;
        if list.items.is_empty() {
            return Err("no metrics returned from external metrics API".to_owned());
        }
        Ok(list.items.iter().fold(0, |sum, item| sum.saturating_add(item.value.milli_value())))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> kube::Result<T> {
        let request = http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
        api_client::request(&self.client, request).await
    }
}

fn selector_string(selector: &v1::LabelSelector) -> Result<String, String> {
    LabelSelector::from_typed(Some(selector)).map(|selector| selector.to_string()).map_err(|error| error.to_string())
}

fn metric_selector(before: char, selector: Option<&v1::LabelSelector>) -> Result<String, String> {
    let Some(selector) = selector else { return Ok(String::new()) };
    Ok(format!("{before}metricLabelSelector={}", escape(&selector_string(selector)?)))
}

#[derive(Deserialize)]
struct List<T> {
    #[serde(default = "Vec::new")]
    items: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Group {
    #[serde(default)]
    versions: Vec<Version>,
    preferred_version: Option<Version>,
}

#[derive(Deserialize)]
struct Version {
    version: String,
}

impl Group {
    fn version(&self) -> Option<&'static str> {
        let served = self.preferred_version.iter().chain(&self.versions);
        let known = |version: &Version| CUSTOM_VERSIONS.into_iter().find(|known| *known == version.version);
        served.filter_map(known).next()
    }
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: NameOnly,
    timestamp: Timestamp,
    #[serde(default)]
    window: String,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    #[serde(default)]
    usage: serde_json::Map<String, Value>,
}

impl ContainerMetrics {
    fn usage(&self, resource: &str) -> Option<i64> {
        self.usage
            .get(resource)
            .and_then(|value| Quantity::from_json(value).ok())
            .map(|quantity| quantity.milli_value())
    }
}

#[derive(Deserialize)]
struct NameOnly {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    described_object: NameOnly,
    timestamp: Timestamp,
    #[serde(alias = "window")]
    window_seconds: Option<i64>,
    #[serde(deserialize_with = "quantity")]
    value: Quantity,
}

impl MetricValue {
    fn sample(&self) -> Sample {
        let window = self.window_seconds.map_or(DEFAULT_WINDOW, SignedDuration::from_secs);
        Sample { value: self.value.milli_value(), at: self.timestamp, window }
    }
}

#[derive(Deserialize)]
struct ExternalValue {
    #[serde(deserialize_with = "quantity")]
    value: Quantity,
}

fn quantity<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Quantity, D::Error> {
    Quantity::from_json(&Value::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Returns each Pod's usage of a resource, or that of one container. A Pod is omitted if a relevant container has no
/// usage value.
fn samples_of(
    pods: Vec<PodMetrics>,
    resource: &str,
    container: Option<&str>,
    namespace: &str,
) -> Result<Samples, String> {
    if pods.is_empty() {
        return Err("no metrics returned from resource metrics API".to_owned());
    }

    let mut samples = Samples::new();
    for pod in pods {
        let used = match container {
            Some(container) => {
                let found = pod.containers.iter().find(|item| item.name == container).ok_or_else(|| {
                    format!("container {container} not present in metrics for pod {namespace}/{}", pod.metadata.name)
                })?;
                found.usage(resource)
            }
            None if pod.containers.is_empty() => None,
            None => pod
                .containers
                .iter()
                .try_fold(0_i64, |sum, item| item.usage(resource).map(|used| sum.saturating_add(used))),
        };

        if let Some(value) = used {
            let window =
                apimachinery::duration::parse_go(&pod.window).map_or(DEFAULT_WINDOW, SignedDuration::from_nanos);
            samples.insert(pod.metadata.name, Sample { value, at: pod.timestamp, window });
        }
    }

    Ok(samples)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn pod_usage_is_sum_of_containers_when_all_report() {
        let list = || -> List<PodMetrics> {
            from_value(json!({"items": [
                {"metadata": {"name": "a"}, "timestamp": "2026-01-01T00:00:00Z", "window": "20s", "containers": [
                    {"name": "c", "usage": {"cpu": "1500u", "memory": "1Ki"}}, {"name": "d", "usage": {"cpu": "2"}}]},
                {"metadata": {"name": "b"}, "timestamp": "2026-01-01T00:00:00Z", "window": "20s", "containers": [
                    {"name": "c", "usage": {"cpu": "3"}}, {"name": "d", "usage": {}}]},
                {"metadata": {"name": "e"}, "timestamp": "2026-01-01T00:00:00Z", "containers": []},
            ]}))
            .expect("a list")
        };
        let of = |resource, container| samples_of(list().items, resource, container, "n");
        let all = of("cpu", None).expect("samples");
        assert_eq!(all.keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!((all["a"].value, all["a"].window), (2002, SignedDuration::from_secs(20)));

        let error = of("cpu", Some("c")).expect_err("pod e has no container c");
        assert_eq!(error, "container c not present in metrics for pod n/e");
        let none = samples_of(Vec::new(), "cpu", None, "n");
        assert_eq!(none, Err("no metrics returned from resource metrics API".to_owned()));
    }

    #[test]
    fn preferred_supported_version_is_chosen() {
        let version = |preferred: &str, served: &[&str]| {
            let served: Vec<_> = served.iter().map(|version| json!({"version": version})).collect();
            let group: Group =
                from_value(json!({"preferredVersion": {"version": preferred}, "versions": served})).expect("a group");
            group.version()
        };
        assert_eq!(version("v1beta1", &["v1beta2", "v1beta1"]), Some("v1beta1"));
        assert_eq!(version("v2", &["v2", "v1beta2"]), Some("v1beta2"));
        assert_eq!(version("v2", &["v2"]), None);
    }

    #[test]
    fn selectors_and_names_are_percent_encoded() {
        let selector: v1::LabelSelector = from_value(json!({"matchLabels": {"a": "b c"}})).expect("a selector");
        assert!(metric_selector('?', Some(&selector)).is_err(), "invalid label value");
        let selector: v1::LabelSelector = from_value(json!({"matchLabels": {"a/x": "b"}})).expect("a selector");
        assert_eq!(metric_selector('?', Some(&selector)), Ok("?metricLabelSelector=a%2Fx%3Db".to_owned()));
        assert_eq!(escape("a|b:c"), "a%7Cb%3Ac");
    }
}
