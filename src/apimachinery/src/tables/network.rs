//! Table cells for Services, endpoints, Ingresses and other networking resources.

use serde_json::Value;

use super::cell::{RowSource, collect_field, join_truncated};

pub(super) fn core_cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    Some(match resource {
        "services" => vec![
            row.name(),
            row.string("/spec/type").into(),
            match row.string("/spec/clusterIPs/0") {
                "" => row.string_or("/spec/clusterIP", "<none>"),
                address => address.into(),
            },
            external_ips(row).into(),
            ports(row.items("/spec/ports")).into(),
            row.age(),
            row.labels("/spec/selector"),
        ],
        "endpoints" => vec![row.name(), endpoints(row).into(), row.age()],
        _ => return None,
    })
}

pub(super) fn cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    Some(match resource {
        "endpointslices" => {
            let port = |port: &Value| port["port"].as_i64().map_or_else(|| "*".to_owned(), |port| port.to_string());
            let ports: Vec<String> = row.items("/ports").iter().map(port).collect();
            let addresses = row.items("/endpoints").iter().flat_map(|endpoint| endpoint["addresses"].as_array());
            let addresses: Vec<String> = addresses.flatten().filter_map(Value::as_str).map(str::to_owned).collect();
            let format_list =
                |all: &[String]| if all.is_empty() { "<unset>".to_owned() } else { join_truncated(all, 3) };
            vec![
                row.name(),
                row.string("/addressType").into(),
                format_list(&ports).into(),
                format_list(&addresses).into(),
                row.age(),
            ]
        }
        "ingresses" => {
            let ports = if row.items("/spec/tls").is_empty() { "80" } else { "80, 443" };
            let class = match row.string("/spec/ingressClassName") {
                "" => row.string_or("/metadata/annotations/kubernetes.io~1ingress.class", "<none>"),
                class => class.into(),
            };
            vec![row.name(), class, hosts(row).into(), load_balancer_addresses(row).into(), ports.into(), row.age()]
        }
        "ingressclasses" => {
            let parameters = row.get("/spec/parameters").map_or_else(
                || "<none>".to_owned(),
                |_| {
                    let group = row.string("/spec/parameters/apiGroup");
                    let kind = row.string("/spec/parameters/kind");
                    let kind = if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
                    format!("{kind}/{}", row.string("/spec/parameters/name"))
                },
            );
            vec![row.name(), row.string("/spec/controller").into(), parameters.into(), row.age()]
        }
        "networkpolicies" => vec![row.name(), row.selector("/spec/podSelector"), row.age()],
        "ipaddresses" => {
            let parts =
                ["group", "resource", "namespace", "name"].map(|part| row.string(&format!("/spec/parentRef/{part}")));
            let parent: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
            vec![row.name(), if parent.is_empty() { "<none>".into() } else { parent.join("/").into() }, row.age()]
        }
        "servicecidrs" => {
            let cidrs: Vec<&str> = row.items("/spec/cidrs").iter().filter_map(Value::as_str).collect();
            vec![row.name(), cidrs.join(",").into(), row.age()]
        }
        _ => return None,
    })
}

fn ports(ports: &[Value]) -> String {
    let formatted = ports.iter().map(|port| {
        let (number, protocol) =
            (port["port"].as_i64().unwrap_or_default(), port["protocol"].as_str().unwrap_or_default());
        match port["nodePort"].as_i64() {
            Some(node) if node > 0 => format!("{number}:{node}/{protocol}"),
            _ => format!("{number}/{protocol}"),
        }
    });
    let formatted: Vec<String> = formatted.collect();
    if formatted.is_empty() { "<none>".into() } else { formatted.join(",") }
}

/// Returns the sorted, distinct IPs or hostnames in `status.loadBalancer.ingress`.
fn load_balancer_addresses(row: &RowSource<'_>) -> String {
    let ingress = row.items("/status/loadBalancer/ingress").iter();
    let address = |ingress: &Value| {
        let text = |field: &str| ingress[field].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        text("ip").or_else(|| text("hostname"))
    };
    let mut all: Vec<String> = ingress.filter_map(address).collect();
    all.sort();
    all.dedup();
    all.join(",")
}

fn external_ips(row: &RowSource<'_>) -> String {
    let explicit: Vec<&str> = row.items("/spec/externalIPs").iter().filter_map(Value::as_str).collect();
    match row.string("/spec/type") {
        "ExternalName" => row.string("/spec/externalName").to_owned(),
        "LoadBalancer" => {
            let load_balancer_addresses = load_balancer_addresses(row);
            let parts = [load_balancer_addresses.as_str()].into_iter().chain(explicit).filter(|part| !part.is_empty());
            let all: Vec<&str> = parts.collect();
            if all.is_empty() { "<pending>".into() } else { all.join(",") }
        }
        _ if explicit.is_empty() => "<none>".into(),
        _ => explicit.join(","),
    }
}

fn endpoints(row: &RowSource<'_>) -> String {
    let mut all = Vec::new();
    for subset in row.items("/subsets") {
        let empty = Vec::new();
        let list = |field: &str| subset[field].as_array().unwrap_or(&empty);
        for port in list("ports") {
            for address in collect_field(list("addresses"), "ip") {
                let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
                all.push(format!("{host}:{}", port["port"].as_i64().unwrap_or_default()));
            }
        }
        if list("ports").is_empty() {
            all.extend(collect_field(list("addresses"), "ip").into_iter().map(str::to_owned));
        }
    }

    if all.is_empty() { "<none>".into() } else { join_truncated(&all, 3) }
}

fn hosts(row: &RowSource<'_>) -> String {
    let hosts = collect_field(row.items("/spec/rules"), "host").into_iter().filter(|host| !host.is_empty());
    let hosts: Vec<String> = hosts.map(str::to_owned).collect();
    if hosts.is_empty() { "*".into() } else { join_truncated(&hosts, 3) }
}
