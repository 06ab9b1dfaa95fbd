//! Creates the Site of a new site. Only the token of `coracle site replace` gives access to an existing one.

use axum::body::Body;
use fleet::{
    Replacement, SiteTemplate,
    protocol::{Enrolled, Enrollment},
};
use http::{Request, StatusCode};
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};

use crate::{
    Hub,
    connection::{Rejection, read_json},
};

const TOKEN_GROUP: &str = "system:bootstrappers:coracle:site";
const TOKEN_USER_PREFIX: &str = "system:bootstrap:";
/// The number of hex digits of the certificate's digest that make a name unique.
const SUFFIX_LENGTH: usize = 8;

/// Repeating a request returns the same Site.
pub async fn enroll(hub: &Hub, request: Request<Body>, certificate_digest: &str) -> Result<Enrolled, Rejection> {
    let (mut head, body) = request.into_parts();
    let user = hub.config.api.authenticate(&mut head).await.ok();
    let user = user.filter(|user| user.groups.iter().any(|group| group == TOKEN_GROUP));
    let Some(token_id) = user.as_ref().and_then(|user| user.name.strip_prefix(TOKEN_USER_PREFIX)) else {
        let message = "the token is unknown, has expired, or was not created with --role site";
        return Err(Rejection(StatusCode::UNAUTHORIZED, message.to_owned()));
    };
    let template = read_template(hub, token_id).await?;
    let Enrollment { name, may_rename } = read_json(body).await?;
    if let Some(replacement) = template.replaces {
        return replace(hub, replacement, certificate_digest).await;
    }

    let renamed = format!("{name}-{}", &certificate_digest[certificate_digest.len() - SUFFIX_LENGTH..]);
    for name in [name.clone()].into_iter().chain(may_rename.then_some(renamed)) {
        let site = template.manifest(&name, certificate_digest);
        let create = Request::post(hub.api().resource_url()).header(http::header::CONTENT_TYPE, "application/json");
        let create = create.body(site.to_string().into_bytes()).map_err(Rejection::unavailable)?;
        match hub.client.request::<Value>(create).await {
            Ok(_) => tracing::info!(site = name, token = token_id, "enrolled a site"),
            Err(kube::Error::Api(status)) if status.code == 409 => {
                if hub.api().get(&name).await?.spec.certificate_digest != certificate_digest {
                    continue;
                }
            }
            Err(error) => return Err(error.into()),
        }
        return Ok(Enrolled { name, cas: (hub.config.cas)() });
    }

    let message = format!("another site has the name {name}; choose another with --site-name, or delete that Site");
    Err(Rejection(StatusCode::CONFLICT, message))
}

async fn replace(
    hub: &Hub,
    Replacement { name, placeholder }: Replacement,
    digest: &str,
) -> Result<Enrolled, Rejection> {
    let site = hub.api().get_opt(&name).await?;
    let Some(site) = site.filter(|site| [&placeholder, digest].contains(&site.spec.certificate_digest.as_str())) else {
        let message = format!("the token has been used, or its Site {name} has been deleted or replaced again");
        return Err(Rejection(StatusCode::UNAUTHORIZED, message));
    };

    let patch =
        json!({"metadata": {"resourceVersion": site.metadata.resource_version}, "spec": {"certificateDigest": digest}});
    hub.api().patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    hub.events.normal(&site, "Replaced", "new hardware has enrolled as this site");
    Ok(Enrolled { name, cas: (hub.config.cas)() })
}

async fn read_template(hub: &Hub, token_id: &str) -> Result<SiteTemplate, Rejection> {
    let secrets = Api::<Secret>::namespaced(hub.client.clone(), bootstrap_token::NAMESPACE);
    let secret = secrets.get(&format!("{}{token_id}", bootstrap_token::SECRET_PREFIX)).await?;
    let Some(json) = secret.data.unwrap_or_default().remove(SiteTemplate::KEY) else {
        return Ok(SiteTemplate::default());
    };
    serde_json::from_slice(&json.0)
        .map_err(|error| Rejection::unavailable(format!("the token's Secret is invalid: {error}")))
}
