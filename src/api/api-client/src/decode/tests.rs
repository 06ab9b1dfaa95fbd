use std::{collections::BTreeMap, convert::Infallible};

use apimachinery::{kinds::Registry, schema::decode as api};
use k8s_openapi::api::core::v1::Service;
use kube::client::Body;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::Deserialize;
use serde_json::{Map, json};

use super::*;

const SEEDS_PER_KIND: u64 = 200;

/// The kinds that clients also read through a plain `kube::Api`, which does not repair anything.
const STRICTLY_DECODED: [&str; 14] = [
    "CertificateSigningRequest",
    "ConfigMap",
    "HorizontalPodAutoscaler",
    "Lease",
    "Node",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Pod",
    "RuntimeClass",
    "Scale",
    "Secret",
    "ServiceAccount",
    "SubjectAccessReview",
    "TokenReview",
];

type Decoder = fn(&str) -> serde_json::Result<()>;

fn decoder<K: Resource<DynamicType = ()> + DeserializeOwned>() -> ([String; 3], Decoder) {
    let decoder: Decoder = |json| {
        decode::<K>(json)?;
        if STRICTLY_DECODED.contains(&&*K::kind(&())) {
            serde_json::from_str::<K>(&without_user_extra(json)?)?;
        }
        Ok(())
    };
    ([K::group(&()), K::version(&()), K::kind(&())].map(String::from), decoder)
}

/// Removes a user's `extra`. The server or the requesting client fills it from a typed map, so its values are never null.
fn without_user_extra(json: &str) -> serde_json::Result<String> {
    let mut object: Value = serde_json::from_str(json)?;
    for parent in ["/spec", "/status/user"] {
        if let Some(Value::Object(fields)) = object.pointer_mut(parent) {
            fields.remove("extra");
        }
    }
    Ok(object.to_string())
}

/// The client's decoder for every built-in kind, by group, version and kind.
fn decoders() -> BTreeMap<[String; 3], Decoder> {
    macro_rules! decoders {
        ($($($module:ident)::+ => $($kind:ident),+;)+) => {{
            let mut all = BTreeMap::new();
            $({
                use k8s_openapi::$($module)::+ as module;
                all.extend([$(decoder::<module::$kind>()),+]);
            })+
            all
        }};
    }

    decoders! {
        api::admissionregistration::v1 => MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration;
        api::apps::v1 => ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet;
        api::core::v1 => PersistentVolumeClaim, Binding, ComponentStatus, ConfigMap, Endpoints, Event, LimitRange, Namespace, Node, PersistentVolume, Pod, PodTemplate, ReplicationController, ResourceQuota, Secret, Service, ServiceAccount;
        api::authentication::v1 => SelfSubjectReview, TokenRequest, TokenReview;
        api::authorization::v1 => LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview;
        api::autoscaling::v1 => HorizontalPodAutoscaler, Scale;
        api::autoscaling::v2 => HorizontalPodAutoscaler;
        api::batch::v1 => CronJob, Job;
        api::certificates::v1 => CertificateSigningRequest;
        api::coordination::v1 => Lease;
        api::discovery::v1 => EndpointSlice;
        api::events::v1 => Event;
        api::flowcontrol::v1 => FlowSchema, PriorityLevelConfiguration;
        api::networking::v1 => IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR;
        api::node::v1 => RuntimeClass;
        api::policy::v1 => Eviction, PodDisruptionBudget;
        api::rbac::v1 => ClusterRole, ClusterRoleBinding, Role, RoleBinding;
        api::resource::v1 => DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice;
        api::scheduling::v1 => PriorityClass;
        api::storage::v1 => CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass;
        apiextensions_apiserver::pkg::apis::apiextensions::v1 => CustomResourceDefinition;
        kube_aggregator::pkg::apis::apiregistration::v1 => APIService;
    }
}

/// Generates a value of the right type, with a bias towards nulls, empty values and extremes.
fn generate(schema: &Schema, rng: &mut StdRng, depth: u32) -> Value {
    if depth > 0 && rng.random_bool(0.15) {
        return Value::Null;
    }

    let length = if depth > 8 { 0 } else { rng.random_range(0..3) };
    let choices = match &schema.kind {
        Kind::Bool => json!([false, true]),
        Kind::Int(32) => json!([0, -1, i32::MIN, i32::MAX]),
        Kind::Int(_) => json!([0, -1, i64::MIN, i64::MAX]),
        Kind::Float => json!([0, -1.5, 1e308, u64::MAX]),
        Kind::String => json!(["", "x", "\"\u{0}\u{1F600}"]),
        Kind::Bytes => json!(["", "YQ==", "YR==", "YW\nJj"]),
        Kind::Quantity => json!([0, 1.5, "0", "-1m", "8Ei", "1e30"]),
        Kind::IntOrString => json!([0, i32::MIN, "", "50%"]),
        Kind::Time => json!(["0001-01-01T00:00:00Z", "0000-01-01T01:00:00+01:00", "9999-12-30T00:00:00.5Z"]),
        Kind::MicroTime => json!(["0001-01-01T00:00:00.000000Z", "9999-12-30T00:00:00.999999-01:00"]),
        Kind::Any => json!([{}, [], "", 0, {"a": null}, [null]]),
        Kind::Union(_) => json!([{}, {"type": null}]),
        Kind::List(item) => return (0..length).map(|_| generate(item, rng, depth + 1)).collect(),
        Kind::Map(entry) => {
            return (0..length).map(|key| (format!("k{key}"), generate(entry, rng, depth + 1))).collect();
        }
        Kind::Struct(structure) => {
            let mut object = Map::new();
            for field in &structure.fields {
                if depth == 0 || depth <= 8 && rng.random_bool((6.0 / structure.fields.len() as f64).min(0.7)) {
                    object.insert(field.name.to_string(), generate(&field.schema, rng, depth + 1));
                }
            }
            return object.into();
        }
    };
    choices.as_array().and_then(|choices| choices.choose(rng)).expect("at least one choice").clone()
}

#[test]
fn every_built_in_resource_has_a_decoder_under_test() {
    let decoders = decoders();
    for resource in Registry::builtin().resources().iter().filter(|resource| resource.group != "metrics.k8s.io") {
        let key = [&resource.group, &resource.version, &resource.kind].map(String::clone);
        assert!(decoders.contains_key(&key), "{key:?}");
    }
}

/// Validation is left out, so these objects are a superset of those that the API accepts.
#[test]
fn clients_decode_every_object_that_the_api_server_decodes() {
    let mut failures = Vec::new();
    for ([group, version, kind], decoder) in decoders() {
        let schema = builtin::of(&group, &version, &kind).expect("a built-in schema");

        failures.extend((0..SEEDS_PER_KIND).find_map(|seed| {
            let mut object = generate(&schema, &mut StdRng::seed_from_u64(seed), 0);
            object["apiVersion"] = apimachinery::kinds::api_version(&group, &version).into();
            object["kind"] = kind.as_str().into();

            let accepted = api::decode(&schema, object.into()).expect("a well-typed object").value;
            let stored = api::decode_stored(&schema, accepted.clone().into()).expect("a canonical object");
            let error = [accepted, stored].iter().find_map(|object| decoder(&object.to_string()).err())?;
            Some(format!("{group}/{version} {kind}, seed {seed}: {error}"))
        }));
    }

    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn null_transition_time_decodes_as_the_zero_time() {
    let condition = json!({"type": "X", "status": "True", "reason": "R", "message": "m", "lastTransitionTime": null});
    let json = json!({"spec": {"clusterIP": "127.96.0.7"}, "status": {"conditions": [condition]}}).to_string();

    let service = serde_json::to_value(decode::<Service>(&json).expect("a Service")).expect("JSON");

    assert_eq!(service["spec"], json!({"clusterIP": "127.96.0.7"}));
    assert_eq!(service["status"]["conditions"][0]["reason"], "R");
    assert_eq!(service["status"]["conditions"][0]["lastTransitionTime"], ZERO_TIME);
}

#[tokio::test]
async fn null_items_decode_as_an_empty_list() {
    #[derive(Deserialize)]
    struct List {
        #[serde(default)]
        items: Vec<Value>,
    }
    let server = tower::service_fn(|_| async {
        Ok::<_, Infallible>(http::Response::new(Body::from(br#"{"metadata":{},"items":null}"#.to_vec())))
    });

    let list: List = request(&Client::new(server, "default"), http::Request::default()).await.expect("a list");

    assert!(list.items.is_empty());
}
