//! Enrolls with a token, and decides when a site may do so again.

use bootstrap_token::JoinToken;
use fleet::protocol::{ENROLL_PATH, Enrolled, Enrollment};
use http::{Request, header};
use net_utils::tls::pinned_client_config;

use super::connection::{Connection, UplinkError};
use crate::{Site, identity::Identity};

/// The session may have ended because its Site was deleted. A token from before that must not undo it.
pub async fn record_token(site: &Site) -> Result<(), UplinkError> {
    let mut identity = Identity::read(&site.client).await.map_err(UplinkError::failed)?;
    let Some(token) = read_token(site).ok().filter(|token| token.id() != identity.token_id) else { return Ok(()) };
    identity.token_id = token.id().to_owned();
    identity.write(&site.client).await.map_err(UplinkError::failed)
}

pub fn read_token(site: &Site) -> Result<JoinToken, UplinkError> {
    let missing = || UplinkError::Rejected("this site has not enrolled; set --hub-token-file".to_owned());
    let path = site.config.token_file.as_ref().ok_or_else(missing)?;
    let unusable = |cause: String| UplinkError::failed(format!("--hub-token-file {}: {cause}", path.display()));
    let text = fs_utils::text::read(path).map_err(|error| unusable(error.to_string()))?;
    text.parse::<JoinToken>().map_err(|error| unusable(error.to_string()))
}

pub async fn enroll(site: &Site, mut identity: Identity, token: &JoinToken) -> Result<(), UplinkError> {
    // A disk image may have the key of a device that has tried to enroll.
    let needs_key =
        identity.certificates.is_empty() || (identity.name.is_none() && identity.hardware != site.config.hardware);
    if needs_key {
        identity.certificates.clear();
        identity.renew().map_err(UplinkError::failed)?;
    }
    identity.hardware.clone_from(&site.config.hardware);

    let (_, verifier) = pinned_client_config(token.ca_hash());
    let connection = Connection::open(&site.config.hub, verifier, &identity.certificates[0]).await?;
    // The key is stored first, so that a repeated request finds the Site of an earlier one. A clone keeps its identity until it succeeds.
    if needs_key && Identity::read(&site.client).await.map_err(UplinkError::failed)?.name.is_none() {
        identity.write(&site.client).await.map_err(UplinkError::failed)?;
    }

    let request = Request::post(ENROLL_PATH).header(header::AUTHORIZATION, format!("Bearer {token}"));
    let enrollment = Enrollment { name: site.config.name.clone(), may_rename: site.config.may_rename };
    let response = connection.sender.send_json(request, &enrollment).await?;
    let Enrolled { name, cas } = serde_json::from_slice(&response).map_err(UplinkError::failed)?;

    tracing::info!(site = name, "enrolled with the hub");
    let identity = Identity { name: Some(name), token_id: token.id().to_owned(), cas, ..identity };
    identity.write(&site.client).await.map_err(UplinkError::failed)
}

/// Whether this is not the device that has enrolled. The leader of several servers may always be another one.
pub fn is_clone(site: &Site, identity: &Identity) -> bool {
    !identity.hardware.is_empty() && identity.hardware != site.config.hardware && site.store.members().len() == 1
}
