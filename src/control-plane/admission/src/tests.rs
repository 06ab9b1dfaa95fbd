//! Tests of the whole chain, mainly of how it decodes objects.

use apimachinery::{
    meta,
    schema::{Kind, Schema, builtin, decode},
    typed_view,
};
use component_base::entropy::SeededEntropy;
use component_helpers::wasm_isolation::LABEL as ISOLATION;
use k8s_openapi::api::{certificates, core, node, rbac, resource, scheduling};
use serde_json::json;

use super::*;

/// A cluster that contains these objects, each listed with its resource, and authorizes nothing.
struct FakeCluster(Vec<(&'static str, Value)>);

impl ObjectReader for FakeCluster {
    fn get(&self, group: &str, resource: &str, _: &str, name: &str) -> Option<Arc<Value>> {
        self.list(group, resource, None).into_iter().find(|object| meta::name(object) == name)
    }

    fn list(&self, _: &str, resource: &str, _: Option<&str>) -> Vec<Arc<Value>> {
        self.0.iter().filter(|entry| entry.0 == resource).map(|entry| Arc::new(entry.1.clone())).collect()
    }
}

impl Authorizer for FakeCluster {
    fn allows(&self, _: &Attributes) -> bool {
        false
    }
}

fn chain() -> Chain {
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let account =
        json!({"metadata": {"name": "default"}, "automountServiceAccountToken": false, "imagePullSecrets": [{}]});
    let class = json!({"metadata": {"name": "rc"}, "overhead": {"podFixed": {"memory": "1Ki"}},
        "scheduling": {"nodeSelector": {"a": "b"}, "tolerations": [{"key": "k"}]}});
    let cluster = Arc::new(FakeCluster(vec![
        ("namespaces", json!({"metadata": {"name": "ns", "labels": labels}})),
        ("namespaces", json!({"metadata": {"name": "tenant", "labels": {ISOLATION: "yes"}}})),
        ("serviceaccounts", account),
        ("runtimeclasses", class),
    ]));
    Chain::new(cluster.clone(), Arc::new(SeededEntropy::new(1)), cluster, DefaultTolerationSeconds::default())
}

fn pod_request<'a>(user: &'a UserInfo, pod: &'a mut Value, old: Option<&'a Value>) -> Request<'a> {
    Request {
        user,
        operation: if old.is_some() { Operation::Update } else { Operation::Create },
        group: "",
        version: "v1",
        resource: "pods",
        subresource: "",
        kind: "Pod",
        namespace: "ns",
        name: "p",
        object: Some(pod),
        old,
        dry_run: false,
        options: &Value::Null,
    }
}

fn no_warning(warning: String) {
    panic!("unexpected warning: {warning}");
}

#[test]
fn undecodable_pod_is_rejected_in_both_phases() {
    let chain = chain();
    let user = UserInfo::default();
    let mut pod = json!({"spec": {"containers": [{"name": "c", "securityContext": {"privileged": "true"}}]}});
    let mut request = pod_request(&user, &mut pod, None);
    for status in [chain.admit(&mut request).unwrap_err(), chain.validate(&request, no_warning).unwrap_err()] {
        assert!(status.message.contains("is forbidden: failed to decode Pod"), "{}", status.message);
    }
}

#[test]
fn mutation_accepts_an_invalid_pod_and_changes_only_the_fields_that_it_sets() {
    let containers = json!([{"name": "", "ports": [{}], "livenessProbe": {"httpGet": {}}}]);
    let tolerations = json!([{"operator": "Exists"}]);
    let mut pod = json!({"metadata": {}, "status": {"conditions": "not decoded"}, "spec": {
        "containers": containers, "tolerations": tolerations, "runtimeClassName": "rc", "overhead": {"memory": "1024"}}});
    chain().admit(&mut pod_request(&UserInfo::default(), &mut pod, None)).unwrap();
    let expected = json!({"metadata": {}, "status": {"conditions": "not decoded"}, "spec": {
        "containers": containers, "tolerations": [tolerations[0], {"key": "k"}], "runtimeClassName": "rc",
        "overhead": {"memory": "1Ki"}, "nodeSelector": {"a": "b"}, "imagePullSecrets": [{}],
        "serviceAccountName": "default", "serviceAccount": "default", "priority": 0, "preemptionPolicy": "PreemptLowerPriority"}});
    assert_eq!(pod, expected);
}

#[test]
fn pod_in_an_isolated_namespace_gets_the_node_selector() {
    let user = UserInfo::default();
    for (own, expected) in [
        (Value::Null, json!({ISOLATION: "true"})),
        (json!({ISOLATION: "false", "a": "b"}), json!({ISOLATION: "true", "a": "b"})),
    ] {
        let mut pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c"}], "nodeSelector": own}});
        let mut request = Request { namespace: "tenant", ..pod_request(&user, &mut pod, None) };
        chain().admit(&mut request).unwrap();
        chain().validate(&request, no_warning).unwrap();

        assert_eq!(pod["spec"]["nodeSelector"], expected);
    }
}

#[test]
fn mirror_pod_gets_no_isolation_selector() {
    let user = UserInfo::default();
    let metadata = json!({"annotations": {"kubernetes.io/config.mirror": "hash"}});
    let mut pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c"}], "nodeName": "node"}});

    chain().admit(&mut Request { namespace: "tenant", ..pod_request(&user, &mut pod, None) }).unwrap();

    assert_eq!(pod["spec"]["nodeSelector"], Value::Null);
}

#[test]
fn only_a_new_pod_must_have_the_isolation_selector() {
    let user = UserInfo::default();
    let stored = json!({"metadata": {}, "spec": {"containers": [{"name": "c"}], "serviceAccountName": "default"}});
    let validate = |old: Option<&Value>| {
        let mut pod = stored.clone();
        let request = Request { namespace: "tenant", ..pod_request(&user, &mut pod, old) };
        chain().validate(&request, no_warning).map_err(|status| status.message)
    };

    assert!(validate(None).unwrap_err().contains("requires the node selector"));
    assert_eq!(validate(Some(&stored)), Ok(()));
}

#[test]
fn default_tolerations_have_the_configured_seconds() {
    let chain = Chain { toleration_seconds: DefaultTolerationSeconds { not_ready: 20, unreachable: 0 }, ..chain() };
    let mut pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c"}]}});
    chain.admit(&mut pod_request(&UserInfo::default(), &mut pod, None)).unwrap();

    let tolerations = &pod["spec"]["tolerations"];
    assert_eq!(tolerations[0]["key"], "node.kubernetes.io/not-ready");
    assert_eq!(tolerations[0]["tolerationSeconds"], 20);
    assert_eq!(tolerations[1]["tolerationSeconds"], 0);
}

#[test]
fn pod_security_checks_only_significant_updates() {
    let old = json!({"spec": {"hostPID": true, "containers": [{"name": "c", "image": "a"}]}});
    let update = |change: fn(&mut Value)| {
        let mut pod = old.clone();
        change(&mut pod);
        chain()
            .validate(&pod_request(&UserInfo::default(), &mut pod, Some(&old)), no_warning)
            .map_err(|status| status.message)
    };
    assert_eq!(update(|pod| pod["spec"]["activeDeadlineSeconds"] = 1.into()), Ok(()));
    assert!(update(|pod| pod["spec"]["containers"][0]["image"] = "b".into()).unwrap_err().contains("hostPID=true"));
}

#[test]
fn node_updates_status_of_its_own_pods_without_changing_labels() {
    let user = UserInfo { name: "system:node:a".into(), groups: vec!["system:nodes".into()], ..UserInfo::default() };
    let update = |node: &str, labels: Value| {
        let old = json!({"metadata": {}, "spec": {"nodeName": node}});
        let mut pod = json!({"metadata": {"labels": labels}, "spec": {"nodeName": "a"}});
        let request = Request { subresource: "status", ..pod_request(&user, &mut pod, Some(&old)) };
        chain().validate(&request, no_warning).map_err(|status| status.message)
    };
    assert_eq!(update("a", json!({})), Ok(()));
    assert!(update("b", json!({})).unwrap_err().contains("spec.nodeName set to itself"));
    assert!(update("a", json!({"k": "v"})).unwrap_err().contains("cannot update labels"));
}

const OLD_AGENT: &str = "v1.36.0+coracle.1.0.1.0";

fn node_of_version(version: &str) -> Value {
    json!({"metadata": {"name": "a"}, "status": {"nodeInfo": {"kubeletVersion": version}}})
}

/// Validates a write of `object` by the user `name`, in a cluster in which the Node `a` has the version `stored`.
fn write_as(name: &str, target: (&str, &str, &str), mut object: Value, stored: Option<&str>) -> Result<(), String> {
    let user = UserInfo { name: name.into(), groups: vec!["system:nodes".into()], ..UserInfo::default() };
    let node = stored.map(node_of_version);
    let cluster = FakeCluster(node.iter().map(|node| ("nodes", node.clone())).collect());
    let (group, resource, subresource) = target;
    let request = Request { group, resource, subresource, name: "a", ..pod_request(&user, &mut object, node.as_ref()) };
    version_skew::validate(&request, &cluster).map_err(|status| status.message)
}

#[test]
fn agent_that_is_too_old_cannot_register_report_or_renew_its_lease() {
    for (target, object, stored) in [
        (("", "nodes", ""), node_of_version(OLD_AGENT), None),
        (("", "nodes", "status"), node_of_version(OLD_AGENT), Some(apimachinery::VERSION)),
        (("coordination.k8s.io", "leases", ""), json!({}), Some(OLD_AGENT)),
    ] {
        let message = write_as("system:node:a", target, object, stored).unwrap_err();
        assert!(message.contains("node a is older than Coracle 0.2.0"), "{target:?}: {message}");
    }
}

#[test]
fn stored_version_does_not_block_an_upgraded_agent() {
    let write = |target, version| write_as("system:node:a", target, node_of_version(version), Some(OLD_AGENT));

    assert_eq!(write(("", "nodes", ""), OLD_AGENT), Ok(()));
    assert_eq!(write(("", "nodes", "status"), apimachinery::VERSION), Ok(()));
}

#[test]
fn users_write_nodes_of_any_version() {
    assert_eq!(write_as("admin", ("", "nodes", ""), node_of_version(OLD_AGENT), None), Ok(()));
}

/// Builds a value with every struct, list and map of the schema present. Scalars are at their extremes, or all `null`.
fn populate(schema: &Schema, with_scalars: bool) -> Value {
    match &schema.kind {
        Kind::Struct(structure) => {
            structure.fields.iter().map(|field| (&*field.name, populate(&field.schema, with_scalars))).collect()
        }
        Kind::List(items) => json!([populate(items, with_scalars), null]),
        Kind::Map(values) => json!({"a": populate(values, with_scalars), "b": null}),
        _ if !with_scalars => Value::Null,
        Kind::Bool => true.into(),
        Kind::Int(64) => i64::MAX.into(),
        Kind::Int(_) | Kind::IntOrString | Kind::Quantity | Kind::Float => i32::MIN.into(),
        Kind::Time | Kind::MicroTime => "0001-01-01T00:00:00.000000Z".into(),
        _ => "YQ==".into(),
    }
}

/// Guarantees that failing closed never rejects an object that passed the API server's schema check.
#[test]
fn every_object_that_matches_its_schema_decodes() {
    macro_rules! assert_decodes {
        ($($kind:ty),*) => {$(
            check_canonical_objects::<$kind>(|object| typed_view::decode::<$kind>(object).map(drop));
        )*};
    }

    fn check_canonical_objects<K: k8s_openapi::Resource>(check: fn(&Value) -> Result<(), DecodeError>) {
        let schema = builtin::of(K::GROUP, K::VERSION, K::KIND).unwrap();
        for object in [json!({}), populate(&schema, false), populate(&schema, true)] {
            check(&decode::decode(&schema, object.into()).unwrap().value).unwrap();
        }
    }

    assert_decodes!(core::v1::Pod, core::v1::Node, core::v1::ServiceAccount, core::v1::Secret);
    assert_decodes!(rbac::v1::Role, rbac::v1::ClusterRole, rbac::v1::RoleBinding, rbac::v1::ClusterRoleBinding);
    assert_decodes!(node::v1::RuntimeClass, scheduling::v1::PriorityClass, resource::v1::ResourceSlice);
    check_canonical_objects::<certificates::v1::CertificateSigningRequest>(|object| {
        crate::certificates::decode_csr_spec(object)?;
        typed_view::decode_status::<certificates::v1::CertificateSigningRequestStatus>(object).map(drop)
    });
}

/// Validates a resize of a Pod with one init container and one container, on a node with 2 CPUs.
fn resize(node_name: &str, declared_features: &[&str], [init_cpu, cpu]: [&str; 2]) -> Result<(), Status> {
    let pod = |init_cpu: &str, cpu: &str| {
        let container = |cpu: &str| json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
        json!({"spec": {"nodeName": node_name, "initContainers": container(init_cpu), "containers": container(cpu)}})
    };
    let node = json!({"metadata": {"name": "a"}, "status": {"allocatable": {"cpu": "2"}, "declaredFeatures": declared_features}});

    let user = UserInfo::default();
    let old = pod("1", "1");
    let mut new = pod(init_cpu, cpu);
    let request = Request { subresource: "resize", ..pod_request(&user, &mut new, Some(&old)) };
    pod_resize::validate(&request, &FakeCluster(vec![("nodes", node)]))
}

#[test]
fn resize_beyond_the_nodes_allocatable_is_rejected() {
    assert_eq!(resize("a", &[], ["1", "2"]), Ok(()));
    assert_eq!(resize("", &[], ["1", "3"]), Ok(()), "an unscheduled Pod has no node to exceed");

    let status = resize("a", &[], ["1", "3"]).unwrap_err();
    assert!(status.message.ends_with("resources: cpu, requested: 3000, allocatable: 2000"), "{}", status.message);
    assert_eq!(status.details.unwrap().causes[0].reason, "NodeCapacity");
}

#[test]
fn init_container_resize_requires_a_node_that_declares_it() {
    let feature = "InPlacePodVerticalScalingInitContainers";
    assert_eq!(resize("a", &[feature], ["2", "1"]), Ok(()));
    assert!(resize("a", &[], ["2", "1"]).unwrap_err().message.contains(feature));
}
