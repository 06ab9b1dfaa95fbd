//! Determines which connection limits and timeouts apply to a client.

use auth::UserInfo;
use http::Extensions;
use net_utils::connections::{Connection, Trust};
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

use crate::core::Core;

/// Promotes a connection by its client certificate, which the handshake has not verified. This cannot wait for a request, because an
/// agent's connection may stay unused for long.
pub fn record_certificate(core: &Core, connection: &Connection, certificate: &[u8]) {
    let Ok(Some(user)) = core.authenticator.authenticate(Some(certificate), None) else { return };
    let is_in = |group: &str| user.groups.iter().any(|actual| actual == group);
    connection.promote(match (is_in("system:nodes"), is_in("system:masters")) {
        (true, _) => Trust::Member,
        (_, true) if user.name == "system:apiserver" => Trust::Member,
        (_, true) => Trust::Administrator,
        _ => Trust::User,
    });

    if let Ok((_, certificate)) = X509Certificate::from_der(certificate) {
        let remaining = certificate.validity().not_after.timestamp() - core.clock.now().as_second();
        core.metrics.record_client_certificate(remaining);
    }
}

/// Promotes the connection of a request that has been authenticated as `user`. The extension is present only while it is anonymous.
pub fn record_user(extensions: &mut Extensions, user: &UserInfo) {
    if let Some(connection) = extensions.remove::<Connection>()
        && user.name != "system:anonymous"
    {
        connection.promote(Trust::User);
    }
}
