//! Container environment variables, command and arguments.

use super::{
    check_pod::{CheckPod, check},
    checklist::Checklist,
};
use crate::linux;

const OBJECTS: &str = "\
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {data-1: value-1, data-2: value-2}}
---
{apiVersion: v1, kind: Secret, metadata: {name: keys}, stringData: {data-1: hidden-1, data-2: hidden-2}}
---
{apiVersion: v1, kind: Service, metadata: {name: fooservice}, spec: {selector: {a: b}, ports: [{port: 8765, targetPort: 80}]}}
";

/// Resources and environment of the first container.
const VARIABLES: &str = "\
resources: {requests: {cpu: 250m, memory: 32Mi}, limits: {cpu: 1250m, memory: 64Mi}}, \
envFrom: [{configMapRef: {name: settings}}, {prefix: p-, configMapRef: {name: settings}}, \
  {prefix: s-, secretRef: {name: keys}}, {prefix: '7 #$%&()*+,./:;<>?@[]^|~', configMapRef: {name: settings}}, \
  {prefix: '8 #$%&()*+,./:;<>?@[]^|~', secretRef: {name: keys}}], \
env: [{name: CONFIG_DATA_1, valueFrom: {configMapKeyRef: {name: settings, key: data-1}}}, \
  {name: SECRET_DATA, valueFrom: {secretKeyRef: {name: keys, key: data-1}}}, \
  {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}, \
  {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}, \
  {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}, \
  {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}, \
  {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}, \
  {name: HOST_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}, \
  {name: CPU_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}, \
  {name: CPU_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}, \
  {name: MEMORY_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory}}}, \
  {name: MEMORY_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.memory}}}, \
  {name: FOO, value: foo-value}, {name: BAR, value: bar-value}, {name: FOOBAR, value: $(FOO);;$(BAR)}]";

/// Environment of a container without resource limits.
const LIMITS: &str = "\
env: [{name: CPU_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}, \
  {name: MEMORY_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Ki}}}]";

#[test]
fn variables_resolve_from_every_source() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("environment::variables_resolve_from_every_source");
    cluster.apply(OBJECTS);

    let allocatable = cluster.field("node/node", ".status.allocatable.cpu")
        + " "
        + cluster.field("node/node", ".status.allocatable.memory").trim_end_matches("Ki");
    let service = "echo $FOOSERVICE_SERVICE_PORT $FOOSERVICE_PORT_8765_TCP_PORT $FOOSERVICE_PORT_8765_TCP_PROTO \
                   ${FOOSERVICE_PORT%$FOOSERVICE_SERVICE_HOST:8765} \
                   ${FOOSERVICE_PORT_8765_TCP%$FOOSERVICE_PORT_8765_TCP_ADDR:8765}";
    let pod = CheckPod::new("variables", "hostAliases: [{ip: 123.45.67.89, hostnames: [foo, bar]}]").container(
        VARIABLES,
        [
            check("ConfigMap should be consumable via environment variable", "echo $CONFIG_DATA_1", "value-1"),
            check(
                "ConfigMap should be consumable via the environment",
                "environ '^p*-*data-'",
                "data-1=value-1 data-2=value-2 p-data-1=value-1 p-data-2=value-2",
            ),
            check(
                "ConfigMap should be consumable as environment variable names with various prefixes",
                "environ ^7",
                "7 #$%&()*+,./:;<>?@[]^|~data-1=value-1 7 #$%&()*+,./:;<>?@[]^|~data-2=value-2",
            ),
            check("Secrets should be consumable from pods in env vars", "echo $SECRET_DATA", "hidden-1"),
            check(
                "Secrets should be consumable via the environment",
                "environ ^s-",
                "s-data-1=hidden-1 s-data-2=hidden-2",
            ),
            check(
                "Secrets should be consumable as environment variable names variable names with various prefixes",
                "environ ^8",
                "8 #$%&()*+,./:;<>?@[]^|~data-1=hidden-1 8 #$%&()*+,./:;<>?@[]^|~data-2=hidden-2",
            ),
            check(
                "Downward API should provide pod name, namespace and IP address as env vars",
                "echo $POD_NAME $POD_NAMESPACE $POD_IP",
                "{.metadata.name} {.metadata.namespace} {.status.podIP}",
            ),
            check("Downward API should provide pod UID as env vars", "echo $POD_UID", "{.metadata.uid}"),
            check("Downward API should provide host IP as an env var", "echo $HOST_IP", "{.status.hostIP}"),
            check("Downward API should provide hostIPs as an env var", "echo $HOST_IPS", "{.status.hostIPs[0].ip}"),
            check(
                "Downward API should provide container's limits.cpu/memory and requests.cpu/memory as env vars",
                "echo $CPU_LIMIT $CPU_REQUEST $MEMORY_LIMIT $MEMORY_REQUEST",
                "2 1 67108864 33554432",
            ),
            check(
                "Kubelet when scheduling an agnhost Pod with hostAliases should write entries to /etc/hosts",
                "grep 123.45.67.89 /etc/hosts | tr '\\t' ' '",
                "123.45.67.89 foo bar",
            ),
            check("Pods should contain environment variables for services", service, "8765 8765 tcp tcp:// tcp://"),
            check(
                "Variable Expansion should allow composing env vars into new env vars",
                "echo $FOOBAR",
                "foo-value;;bar-value",
            ),
            check(
                "Variable Expansion should allow substituting values in a container's command",
                "FOO=wrong; echo '$(FOO)'",
                "foo-value",
            ),
        ],
    );

    let pod = pod.container(
        LIMITS,
        [check(
            "Downward API should provide default limits.cpu/memory from node allocatable",
            "echo $CPU_LIMIT $MEMORY_LIMIT",
            allocatable,
        )],
    );

    let guest = "[args, $(CONFIG_DATA_1), $(s-data-2), $(POD_NAME), $(POD_IP), $(CPU_LIMIT), $(FOOBAR)]";
    let pod = pod.guest(
        VARIABLES,
        check(
            "Variable Expansion should allow composing env vars into new env vars",
            guest,
            "value-1 hidden-2 {.metadata.name} {.status.podIP} 2 foo-value;;bar-value",
        ),
    );
    pod.start(&cluster, &image);
    pod.verify(&cluster, &mut checklist);

    let case = "ConfigMap should update ConfigMap successfully";
    let other = "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {data: value}}";
    cluster.kubectl_with(&["replace", "-f", "-"], other);
    checklist.record(case, cluster.field("configmap/settings", ".data"), r#"{"data":"value"}"#);
    checklist.finish();
}

#[test]
fn command_and_args_override_image_defaults() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("environment::command_and_args_override_image_defaults");

    // This tag has the entrypoint `echo entrypoint` and the command `default arguments`.
    let image = image.replace(":v1", ":echo");
    let containers = [
        ("Containers should use the image defaults if command and args are blank", "", "entrypoint default arguments"),
        (
            "Containers should be able to override the image's default arguments (container cmd)",
            "args: [other, words]",
            "entrypoint other words",
        ),
        (
            "Containers should be able to override the image's default command (container entrypoint)",
            "command: [echo, other]",
            "other",
        ),
        (
            "Containers should be able to override the image's default command and arguments",
            "command: [echo, other], args: [words]",
            "other words",
        ),
        (
            "Variable Expansion should allow substituting values in a container's args",
            "env: [{name: WORD, value: given}], args: [$(WORD), $$(WORD), $(NOBODYS)]",
            "entrypoint given $(WORD) $(NOBODYS)",
        ),
    ];
    let list = containers.iter().enumerate();
    let list: String =
        list.map(|(index, (_, fields, _))| format!("  - {{name: c{index}, image: '{image}', {fields}}}\n")).collect();
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: echo}}\nspec:\n  restartPolicy: Never\n  containers:\n{list}"
    ));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/echo");
    for (index, (case, _, expected)) in containers.iter().enumerate() {
        checklist.record(case, cluster.kubectl(&["logs", "echo", "-c", &format!("c{index}")]).trim_end(), expected);
    }
    checklist.finish();
}
