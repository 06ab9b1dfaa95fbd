//! Finds the objects that depend on a component, path, label or default of k3s.

use std::{collections::BTreeSet, net::IpAddr, path::Path};

use apimachinery::json::{array_at, array_field, str_at, str_field, strs_field};
use component_helpers::local_volumes;
use serde_json::Value;

use super::{
    options::Configuration,
    report::{
        Findings,
        Severity::{Error, Note, Warning},
        Subject,
    },
    site::{Object, Site, Skipped},
};

const K3S_PATHS: [&str; 4] = ["/etc/rancher", "/run/flannel", "/run/k3s", "/var/lib/rancher"];
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const LONGHORN: &str = "Longhorn is untested on Coracle, and its volumes do not move with their PVCs";
const LONGHORN_FIX: &str =
    "install it with csi.kubeletRootDir=/var/lib/kubelet and restore a backup, or use local volumes";

pub fn check(site: &Site, configuration: &Configuration, findings: &mut Findings) {
    check_decryption_keys(site, findings);
    for object in &site.objects {
        let id = &object.id;
        match (object.group.as_str(), id.kind.as_str()) {
            ("helm.cattle.io", "HelmChart") => {
                let fix = "install the chart with `helm install`, and pass spec.valuesContent as --values";
                findings.add(Error, id, "HelmController", "there is no Helm controller, so nothing is installed", fix);
            }
            ("helm.cattle.io", "HelmChartConfig") => {
                let fix = "install the chart version that k3s runs, and pass spec.valuesContent as --values";
                findings.add(Warning, id, "HelmController", "there is no Helm controller to apply these values", fix);
            }
            ("upgrade.cattle.io", "Plan") => {
                let fix = "omit it if it upgrades k3s, and use `coracle upgrade`";
                findings.add(Warning, id, "UpgradePlan", "a Plan for k3s cannot upgrade Coracle", fix);
            }
            ("metallb.io", "IPAddressPool") if *configuration.get("load-balancer") != false => {
                let message = "the built-in load balancer competes with MetalLB for Services";
                findings.add(Warning, id, "LoadBalancer", message, "set `load-balancer: false` on every node");
            }
            ("", "ConfigMap") if id.namespace == "kube-system" => check_system_config_map(object, findings),
            ("", "Service") => check_service(site, object, configuration, findings),
            ("", "PersistentVolume") => check_volume(object, findings),
            ("", "PersistentVolumeClaim") => check_claim(site, object, object.spec(), findings),
            ("storage.k8s.io", "StorageClass") => check_storage_class(object, findings),
            ("node.k8s.io", "RuntimeClass") => check_handler(object, str_field(&object.value, "handler"), findings),
            _ => {}
        }

        for claim in array_field(object.spec(), "volumeClaimTemplates") {
            check_claim(site, object, &claim["spec"], findings);
        }
        if let Some(template) = object.pod_template() {
            check_pod(site, object, &template["spec"], findings);
        }
    }
}

/// Encrypted manifests are useless without a key that may exist only in the old cluster.
fn check_decryption_keys(site: &Site, findings: &mut Findings) {
    let fix = "export the key before you stop k3s, and apply it first";
    if site.all("bitnami.com", "SealedSecret").next().is_some() {
        let message = "a new cluster cannot decrypt them without the old sealing key";
        findings.add(Warning, &Subject::all("SealedSecret"), "DecryptionKey", message, fix);
    }

    let mut kustomizations = site.all("kustomize.toolkit.fluxcd.io", "Kustomization");
    if site.skipped.iter().any(|file| file.reason == Skipped::SOPS)
        || kustomizations.any(|kustomization| kustomization.spec()["decryption"].is_object())
    {
        let message = "a new cluster cannot decrypt SOPS files without their key";
        findings.add(Warning, &Subject::all("File"), "DecryptionKey", message, fix);
    }
}

fn check_system_config_map(object: &Object, findings: &mut Findings) {
    let (message, fix) = match object.id.name.as_str() {
        "coredns" | "coredns-custom" => {
            ("the built-in DNS has no Corefile", "put these zones on the DNS server in `resolv-conf`")
        }
        "local-path-config" => ("the built-in provisioner does not read it", "local volumes are under `data-dir`"),
        _ => return,
    };
    findings.add(Warning, &object.id, "IgnoredConfigMap", message, fix);
}

fn check_service(site: &Site, service: &Object, configuration: &Configuration, findings: &mut Findings) {
    let spec = service.spec();
    let cidrs = configuration.cidrs("service-cidr");
    let ips = strs_field(spec, "clusterIPs").chain(spec["clusterIP"].as_str());
    let ips: BTreeSet<IpAddr> = ips.filter_map(|ip| ip.parse().ok()).collect();
    // In a cluster every Service has an IP, so one of them stands for the CIDR.
    let is_checked = !site.is_cluster || service.id.namespace == "default" && service.id.name == "kubernetes";
    let fix =
        if site.is_cluster { "set the option to the cluster's CIDR" } else { "remove the IP, or change the option" };
    for ip in ips.into_iter().filter(|_| is_checked) {
        if !cidrs.iter().any(|cidr| cidr.contains(&ip)) {
            let message = format!("the cluster IP {ip} is outside `service-cidr`");
            findings.add(Error, &service.id, "ClusterIP", message, fix);
        }
    }

    let range = configuration.string("service-node-port-range");
    let bounds = range.split_once('-').and_then(|(low, high)| Some(low.parse::<u64>().ok()?..=high.parse().ok()?));
    for port in array_field(spec, "ports").iter().filter_map(|port| port["nodePort"].as_u64()) {
        if port != 0 && bounds.as_ref().is_some_and(|bounds| !bounds.contains(&port)) {
            let message = format!("the node port {port} is outside {range}");
            findings.add(Error, &service.id, "NodePort", message, "set `service-node-port-range`");
        }
    }

    let requested_ip = str_field(spec, "loadBalancerIP");
    let is_built_in = spec["loadBalancerClass"].is_null() && *configuration.get("load-balancer") != false;
    if spec["type"] == "LoadBalancer" && is_built_in && !requested_ip.is_empty() {
        let message = format!("it is served only if {requested_ip} is a node's IP or the virtual IP");
        let fix = "remove loadBalancerIP, which ServiceLB ignores, or set `load-balancer: false` and install MetalLB";
        findings.add(Warning, &service.id, "LoadBalancerIP", message, fix);
    }

    if service.has_metadata_key("svccontroller.k3s.cattle.io/") {
        let message = "ServiceLB's labels and annotations have no effect, so every node serves it";
        findings.add(Warning, &service.id, "LoadBalancer", message, "set `load-balancer: false` on the other nodes");
    }
}

fn check_volume(volume: &Object, findings: &mut Findings) {
    for pointer in ["/hostPath/path", "/local/path"] {
        let path = str_at(volume.spec(), pointer);
        if is_k3s_path(path) {
            let message = format!("its data is in {path}, which k3s's uninstaller deletes");
            findings.add(Warning, &volume.id, "K3sPath", message, "create the PVC again, and copy the data into it");
        }
    }
}

fn check_claim(site: &Site, owner: &Object, spec: &Value, findings: &mut Findings) {
    let name = str_field(spec, "storageClassName");
    let class = site.find("storage.k8s.io", "StorageClass", "", name);
    if class.map_or(name, |class| str_field(&class.value, "provisioner")).contains("longhorn") {
        findings.add(Warning, &owner.id, "Longhorn", LONGHORN, LONGHORN_FIX);
    }

    let volume = str_field(spec, "volumeName");
    if !volume.is_empty() && site.find("", "PersistentVolume", "", volume).is_none() {
        let message = format!("it stays Pending without the PersistentVolume {volume}");
        findings.add(Warning, &owner.id, "VolumeNotFound", message, "create that volume, or remove volumeName");
    }
}

fn check_storage_class(class: &Object, findings: &mut Findings) {
    let provisioner = str_field(&class.value, "provisioner");
    if provisioner.contains("longhorn") {
        findings.add(Warning, &class.id, "Longhorn", LONGHORN, LONGHORN_FIX);
    } else if local_volumes::is_built_in(provisioner) {
        let parameters = class.value["parameters"].as_object().into_iter().flatten();
        for (name, _) in parameters.filter(|(name, _)| name.as_str() != local_volumes::ENFORCE_SIZE) {
            let message = format!("the built-in provisioner rejects the parameter {name}");
            findings.add(Error, &class.id, "Provisioner", message, "remove it, or install local-path-provisioner");
        }
    } else if provisioner != "kubernetes.io/no-provisioner" {
        let message = format!("its PVCs stay Pending until {provisioner} runs");
        findings.add(Note, &class.id, "Provisioner", message, "install that provisioner");
    }
}

fn check_handler(object: &Object, handler: &str, findings: &mut Findings) {
    if !runtime::RUNTIME_HANDLERS.contains(&handler) {
        let message = format!("Pods with the runtime handler {handler:?} do not start");
        let fix = "set `container-runtime-endpoint` to a containerd that has the handler";
        findings.add(Error, &object.id, "RuntimeHandler", message, fix);
    } else if handler == "nvidia" {
        let fix = "run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml` on the nodes";
        findings.add(Warning, &object.id, "RuntimeHandler", "GPUs need a CDI spec", fix);
    }
}

fn check_pod(site: &Site, owner: &Object, spec: &Value, findings: &mut Findings) {
    // The classes that k3s creates are named after their handlers.
    let name = str_field(spec, "runtimeClassName");
    let class = site.find("node.k8s.io", "RuntimeClass", "", name);
    check_handler(owner, class.map_or(name, |class| str_field(&class.value, "handler")), findings);

    let paths = array_field(spec, "volumes").iter().map(|volume| str_at(volume, "/hostPath/path"));
    for path in paths.filter(|path| is_k3s_path(path)) {
        let message = format!("the host path {path} belongs to k3s");
        findings.add(Warning, &owner.id, "K3sPath", message, "use Coracle's path from the guide for k3s");
    }

    let selector = spec["nodeSelector"].as_object().into_iter().flatten();
    let selected = selector.map(|(key, value)| (key.as_str(), Vec::from_iter(value.as_str())));
    let terms =
        array_at(spec, "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms");
    let expressions = terms.iter().flat_map(|term| array_field(term, "matchExpressions"));
    let required = expressions.filter(|expression| matches!(str_field(expression, "operator"), "In" | "Exists"));
    let required =
        required.map(|expression| (str_field(expression, "key"), Vec::from_iter(strs_field(expression, "values"))));
    for (key, _) in selected.chain(required).filter(|(key, values)| is_k3s_label(key, values)) {
        let message = format!("it selects nodes by the label {key}, as only k3s sets it");
        let fix = format!("label the nodes with kubectl, or select {CONTROL_PLANE_LABEL} with the operator Exists");
        findings.add(Warning, &owner.id, "NodeLabel", message, &fix);
    }
}

fn is_k3s_path(path: &str) -> bool {
    let path = path.strip_prefix("/var").filter(|rest| rest.starts_with("/run/")).unwrap_or(path);
    K3S_PATHS.iter().any(|prefix| Path::new(path).starts_with(prefix))
}

/// `values` is empty if any value matches.
fn is_k3s_label(key: &str, values: &[&str]) -> bool {
    match key {
        CONTROL_PLANE_LABEL => !values.is_empty() && !values.contains(&""),
        "node-role.kubernetes.io/master" | "node-role.kubernetes.io/etcd" => true,
        "node.kubernetes.io/instance-type" | "beta.kubernetes.io/instance-type" => values.contains(&"k3s"),
        _ => key.starts_with("k3s.io/") || key.contains("k3s.cattle.io/"),
    }
}
