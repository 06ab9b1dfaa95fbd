//! Services that the hub offers to its sites.

use super::{
    Hub, IMAGE, shop, shop_address,
    stolen::{SITE_ALPN, Thief, identity},
};
use crate::{cluster::Cluster, http};

const HEADERS_PATH: &str = "/default/collector/headers";

/// Returns a hub with a node, whose app `collector` is offered to `berlin`, that site, and the name of the site's header.
fn fleet() -> (Hub, Cluster, String) {
    let hub = Hub::on(Cluster::up());
    let site = hub.add_site("berlin", &[]);
    for name in ["collector", "private"] {
        hub.coracle(0, &["run", IMAGE, "--name", name, "--detach"]);
    }
    hub.coracle(0, &["site", "offer", "collector", "berlin"]);

    let template = r#"--output=go-template={{.data.CORACLE_SITE_HEADER | base64decode}}"#;
    let header = hub.cluster.kubectl(&["get", "secret/collector-secrets", template]);
    (hub, site, header)
}

/// Waits until a Pod of the site gets `status` from the hub's `path`, and returns the body.
#[track_caller]
fn wait_for_response(site: &Cluster, path: &str, status: u16) -> String {
    let address = shop_address(site);
    site.poll(|| match http::get(address, &format!("/fetch/http/hub.kube-system{path}")) {
        Ok(response) if response.code == status => Ok(response.body),
        response => Err(format!("{response:?} is no {status}")),
    })
}

#[test]
fn app_reaches_only_the_offered_service_which_learns_the_site() {
    let (mut hub, site, header) = fleet();
    hub.publish(0, &shop("1"), &[]);
    assert!(wait_for_response(&site, HEADERS_PATH, 200).contains(&format!("{header}: berlin\n")));
    assert!(wait_for_response(&site, "/default/private/", 403).contains("does not offer default/private"));
    assert!(hub.coracle(0, &["site", "offers"]).0.contains("collector"));

    hub.cluster.stop();
    assert!(wait_for_response(&site, HEADERS_PATH, 503).contains("failed to reach the hub"));
    hub.cluster.start();
    wait_for_response(&site, HEADERS_PATH, 200);

    hub.coracle(0, &["site", "offer", "collector", "--all"]);
    assert!(hub.coracle(1, &["site", "withdraw", "collector", "berlin"]).1.contains("still offered to all sites"));
    hub.coracle(0, &["site", "withdraw", "collector", "--all"]);
    wait_for_response(&site, HEADERS_PATH, 403);
}

#[test]
fn stolen_site_poses_as_no_other_to_a_service() {
    let (hub, mut site, header) = fleet();
    hub.coracle(0, &["site", "offer", "private", "--selector=region=south"]);
    let stolen = identity(&site);
    site.stop();

    let path = format!("/services{HEADERS_PATH}");
    let mut thief = Thief::connect(&hub, &stolen, SITE_ALPN);
    assert_eq!(thief.send("GET", &path, &[], ""), 401);
    assert_eq!(thief.open_session("berlin"), 200);
    assert_eq!(thief.send("GET", "/services/default/private/", &[], ""), 403);

    assert_eq!(thief.send("GET", &path, &[(&header, "paris"), (&header, "rome")], ""), 200);
    let headers = thief.read(None);
    assert_eq!(Vec::from_iter(headers.lines().filter(|line| line.starts_with(&header))), [format!("{header}: berlin")]);
}
