//! FlowSchemas and PriorityLevelConfigurations, prepared for classifying requests.

use std::sync::Arc;

use apimachinery::json::str_at;
use auth::UserInfo;
use http::HeaderValue;
use k8s_openapi::api::flowcontrol::v1::{FlowSchemaSpec, PriorityLevelConfigurationSpec};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    dispatcher::{Dispatcher, LevelId, Limits},
    matching,
    metrics::FlowStats,
    queue_set::Queuing,
};
use crate::chain::RequestInfo;

/// The most seats that one request occupies.
const REQUEST_SEATS_MAX: u32 = 10;

/// A priority level.
#[derive(Debug)]
pub struct Level {
    pub id: LevelId,
    pub name: String,
    pub uid: HeaderValue,
    pub limits: Limits,
}

impl Level {
    /// Returns the most seats that one request occupies. One flow's wide requests must not fill a small level.
    pub fn request_seats_max(&self) -> u32 {
        let Limits { nominal, queuing, .. } = self.limits;
        let per_queue = nominal / queuing.map_or(1, |queuing| queuing.hand_size);
        nominal.saturating_mul(15).div_ceil(100).min(per_queue).clamp(1, REQUEST_SEATS_MAX)
    }
}

/// A FlowSchema whose priority level exists.
#[derive(Debug)]
pub struct Schema {
    pub name: String,
    pub uid: HeaderValue,
    pub level: Arc<Level>,
    pub stats: Arc<FlowStats>,
    spec: FlowSchemaSpec,
}

impl Schema {
    /// Returns the value that separates the schema's requests into flows.
    pub fn distinguisher<'a>(&self, info: &'a RequestInfo, user: &'a UserInfo) -> &'a str {
        match self.spec.distinguisher_method.as_ref().map(|method| method.type_.as_str()) {
            Some("ByUser") => &user.name,
            Some("ByNamespace") => &info.namespace,
            _ => "",
        }
    }
}

/// An immutable snapshot of the configuration.
#[derive(Debug, Default)]
pub struct Config {
    pub levels: Vec<Arc<Level>>,
    /// In matching order.
    pub schemas: Vec<Arc<Schema>>,
}

impl Config {
    /// Builds the next snapshot from the stored objects, and applies its limits to `dispatcher`. The levels divide `total_seats`.
    pub fn update<T>(
        &self,
        schemas: &[Value],
        levels: &[Value],
        total_seats: u32,
        dispatcher: &mut Dispatcher<T>,
    ) -> Self {
        let levels: Vec<Object<PriorityLevelConfigurationSpec>> = decode("PriorityLevelConfiguration", levels);
        let total_shares: u64 = levels.iter().map(|level| shares(&level.spec)).sum();
        let levels = levels.into_iter().map(|Object { name, uid, spec }| {
            let nominal = (u64::from(total_seats) * shares(&spec)).div_ceil(total_shares.max(1));
            let limits = limits(&spec, nominal as u32);
            let previous = self.levels.iter().find(|level| level.name == name);
            Arc::new(Level { id: dispatcher.configure(previous.map(|level| level.id), limits), name, uid, limits })
        });
        let levels: Vec<_> = levels.collect();
        dispatcher.retain(&levels.iter().map(|level| level.id).collect::<Vec<_>>());

        let schemas =
            decode::<FlowSchemaSpec>("FlowSchema", schemas).into_iter().filter_map(|Object { name, uid, spec }| {
                let level = levels.iter().find(|level| level.name == spec.priority_level_configuration.name)?.clone();
                let previous = self.schemas.iter().find(|schema| schema.name == name && schema.level.id == level.id);
                let stats = previous.map(|schema| schema.stats.clone()).unwrap_or_default();
                Some(Arc::new(Schema { name, uid, level, stats, spec }))
            });
        let mut schemas: Vec<_> = schemas.collect();
        schemas.sort_by(|a, b| (a.spec.matching_precedence, &a.name).cmp(&(b.spec.matching_precedence, &b.name)));
        Self { levels, schemas }
    }

    /// Returns the first schema that matches, or `catch-all`. Only the initial, empty snapshot has none.
    pub fn classify(&self, info: &RequestInfo, user: &UserInfo) -> Option<&Arc<Schema>> {
        let matches =
            |schema: &&Arc<Schema>| schema.spec.rules.iter().flatten().any(|rule| matching::matches(rule, info, user));
        self.schemas.iter().find(matches).or_else(|| self.schemas.iter().find(|schema| schema.name == "catch-all"))
    }
}

struct Object<Spec> {
    name: String,
    uid: HeaderValue,
    spec: Spec,
}

/// Decodes the objects of one kind. The mandatory ones are always present and have their fixed specs, whatever is stored.
fn decode<Spec: DeserializeOwned>(kind: &str, stored: &[Value]) -> Vec<Object<Spec>> {
    let name = |object| str_at(object, "/metadata/name");
    let missing = apis::MANDATORY_FLOW_CONTROL
        .into_iter()
        .filter(|mandatory| stored.iter().all(|object| name(object) != *mandatory));
    let all = stored.iter().map(|object| (name(object), object)).chain(missing.map(|name| (name, &Value::Null)));

    all.filter_map(|(name, object)| {
        let spec =
            apis::mandatory_flow_control_spec(kind, name, &object["spec"]).unwrap_or_else(|| object["spec"].clone());
        let spec = serde_json::from_value(spec)
            .inspect_err(|error| tracing::warn!(kind, name, %error, "failed to decode object"));
        let uid = HeaderValue::from_str(str_at(object, "/metadata/uid")).unwrap_or(HeaderValue::from_static(""));
        Some(Object { name: name.to_owned(), uid, spec: spec.ok()? })
    })
    .collect()
}

fn non_negative(value: Option<i32>) -> u32 {
    value.and_then(|value| value.try_into().ok()).unwrap_or_default()
}

fn shares(spec: &PriorityLevelConfigurationSpec) -> u64 {
    let limited = spec.limited.as_ref().and_then(|limited| limited.nominal_concurrency_shares);
    non_negative(limited.or_else(|| spec.exempt.as_ref()?.nominal_concurrency_shares)).into()
}

fn limits(spec: &PriorityLevelConfigurationSpec, nominal: u32) -> Limits {
    let percent = |percent| (f64::from(nominal) * f64::from(non_negative(percent)) / 100.0).round() as u32;
    let Some(limited) = &spec.limited else {
        let lendable = percent(spec.exempt.as_ref().and_then(|exempt| exempt.lendable_percent));
        return Limits { is_exempt: true, nominal, lendable, ..Limits::default() };
    };

    let queuing = limited.limit_response.as_ref().and_then(|response| response.queuing.as_ref());
    Limits {
        is_exempt: false,
        nominal,
        lendable: percent(limited.lendable_percent),
        borrowing_limit: limited.borrowing_limit_percent.map(|limit| percent(Some(limit))),
        queuing: queuing.map(|queuing| Queuing {
            queues: non_negative(queuing.queues).max(1),
            hand_size: non_negative(queuing.hand_size).max(1),
            queue_length_limit: non_negative(queuing.queue_length_limit) as usize,
        }),
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn defaults() -> Config {
        let of_kind = |kind: &str| {
            auth::bootstrap::objects().into_iter().filter(|object| object["kind"] == kind).collect::<Vec<_>>()
        };
        let (schemas, levels) = (of_kind("FlowSchema"), of_kind("PriorityLevelConfiguration"));
        Config::default().update(&schemas, &levels, 600, &mut Dispatcher::<()>::default())
    }

    fn level_of(config: &Config, name: &str, group: &str, path: &str) -> String {
        let groups = vec![group.to_owned(), "system:authenticated".to_owned()];
        let user = UserInfo { name: name.into(), groups, ..UserInfo::default() };
        config.classify(&RequestInfo::parse(&Method::GET, &path.parse().unwrap()), &user).unwrap().level.name.clone()
    }

    #[test]
    fn default_levels_have_the_seats_of_kube_apiserver() {
        let config = defaults();
        let seats = |name: &str| {
            let level = config.levels.iter().find(|level| level.name == name).unwrap();
            (level.limits.nominal, level.limits.lendable, level.request_seats_max())
        };
        let names = ["catch-all", "global-default", "node-high", "workload-low"];
        assert_eq!(names.map(seats), [(13, 0, 2), (49, 25, 8), (98, 25, 10), (245, 221, 10)]);
    }

    #[test]
    fn default_schemas_match_in_order_of_precedence() {
        let (config, lease) = (defaults(), "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/a");
        for (user, group, path, level) in [
            ("admin", "system:masters", "/api/v1/pods", "exempt"),
            ("jane", "dev", "/readyz", "exempt"),
            ("jane", "dev", "/api/v1/pods", "global-default"),
            ("system:node:a", "system:nodes", lease, "node-high"),
            ("system:node:a", "system:nodes", "/api/v1/pods", "system"),
            ("system:serviceaccount:kube-system:a", "system:serviceaccounts", lease, "leader-election"),
            ("system:serviceaccount:kube-system:a", "system:serviceaccounts", "/api/v1/pods", "workload-high"),
            ("system:serviceaccount:default:a", "system:serviceaccounts", lease, "workload-low"),
        ] {
            assert_eq!(level_of(&config, user, group, path), level, "{user} {path}");
        }
    }

    #[test]
    fn mandatory_objects_apply_without_being_stored() {
        let config = Config::default().update(&[], &[], 600, &mut Dispatcher::<()>::default());
        assert_eq!(level_of(&config, "admin", "system:masters", "/api/v1/pods"), "exempt");
        assert_eq!(level_of(&config, "jane", "dev", "/api/v1/pods"), "catch-all");
    }

    #[test]
    fn bootstrap_objects_have_the_mandatory_specs() {
        let objects = auth::bootstrap::objects();
        let fixed = objects.iter().filter_map(|object| {
            let (kind, name) = (str_at(object, "/kind"), str_at(object, "/metadata/name"));
            Some(apis::mandatory_flow_control_spec(kind, name, &object["spec"])? == object["spec"])
        });
        assert_eq!(fixed.collect::<Vec<_>>(), [true; 4]);
    }
}
