//! Determines which connection limits and timeouts apply to a client.

use auth::UserInfo;
use http::Extensions;
use net_utils::connections::{Connection, Trust};
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

use crate::core::Core;

/// Promotes a connection by the client certificate that its handshake verified. An agent's connection may stay unused for long.
pub fn record_certificate(core: &Core, connection: &Connection, certificate: &[u8]) {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return };
    core.metrics.record_client_certificate(certificate.validity().not_after.timestamp() - core.clock.now().as_second());

    let subject = certificate.subject();
    let name = subject.iter_common_name().find_map(|name| name.as_str().ok()).unwrap_or_default();
    let is_in = |group| subject.iter_organization().any(|actual| actual.as_str().is_ok_and(|actual| actual == group));
    connection.promote(match (is_in("system:nodes"), is_in("system:masters")) {
        (true, _) => Trust::Member,
        (_, true) if name == "system:apiserver" => Trust::Member,
        (_, true) => Trust::Administrator,
        _ => Trust::User,
    });
}

/// Promotes the connection of a request that has been authenticated as `user`. The extension is present only while it is anonymous.
pub fn record_user(extensions: &mut Extensions, user: &UserInfo) {
    if let Some(connection) = extensions.remove::<Connection>()
        && user.name != "system:anonymous"
    {
        connection.promote(Trust::User);
    }
}
