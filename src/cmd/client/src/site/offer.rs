//! `coracle site offer`, `withdraw` and `offers`.

use std::time::Duration;

use clap::Args;
use cli_base::{
    CliError,
    output::{print_hint, print_line},
    values,
};
use component_base::{Entropy, OsEntropy};
use fleet::grants::{HEADER_KEY, HEADER_PREFIX, Key, Kind, PORT_KEY};
use k8s_openapi::{
    ByteString,
    api::{autoscaling::v2::HorizontalPodAutoscaler, core::v1::Service},
};
use kube::{Client, api::ListParams};
use rollout::{
    AppClient,
    secret::{
        self,
        store::{Changes, Store},
    },
};

use super::{Selection, grants};
use crate::{ClientError, Scope, events, table::print_table};

const HEADER_RANDOM_BYTES: usize = 16;

/// A Service and its sites.
#[derive(Debug, Args)]
pub struct Target {
    /// Name of the Service, or of its app
    #[arg(value_parser = values::name)]
    service: String,
    #[command(flatten)]
    sites: Selection,
    /// Select all sites, also later ones
    #[arg(long, conflicts_with_all = ["names", "selector"], required_unless_present_any = ["names", "selector"])]
    all: bool,
    #[command(flatten)]
    scope: Scope,
}

/// Arguments of `coracle site offer`.
#[derive(Debug, Args)]
pub struct Offer {
    #[command(flatten)]
    target: Target,
    /// Port of the Service, if it has several. It must serve HTTP/1.1 without TLS
    #[arg(long)]
    port: Option<u16>,
    /// How long to wait for the app, which restarts at its first offer
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
}

impl Target {
    async fn keys(&self, client: &Client) -> Result<Vec<Key>, ClientError> {
        self.scope.cluster.reject_site()?;
        let selector = self.sites.selector.as_deref().or(self.all.then_some(""));
        let scopes = grants::scopes(client, &self.sites.names, selector).await?;
        let key =
            |scope| Key { kind: Kind::Service, namespace: self.scope.namespace(), name: self.service.clone(), scope };
        Ok(scopes.into_iter().map(key).collect())
    }
}

impl Offer {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let client = self.target.scope.cluster.client()?;
        let keys = self.target.keys(&client).await?;
        let app = events::app_client(client.clone(), &self.target.scope.namespace(), &self.target.service);
        self.check(&app).await?;

        let header = self.header(&app).await?;
        let port = self.port.map(|port| port.to_string()).unwrap_or_default();
        let data = [(HEADER_KEY, header), (PORT_KEY, port.into_bytes())]
            .map(|(key, value)| (key.to_owned(), ByteString(value)));
        for key in keys {
            grants::edit(&client, &key, |stored| stored.extend(data.clone())).await?;
            print_line(&format!("offered {} to {}", app.name, key.scope));
        }
        print_hint(&format!("Apps there reach it at http://hub.kube-system/{}/{}/", app.namespace, app.name));
        Ok(())
    }

    async fn check(&self, app: &AppClient) -> Result<(), ClientError> {
        let ports = app.api::<Service>().get(&app.name).await?.spec.and_then(|spec| spec.ports).unwrap_or_default();
        if !self.port.map_or(ports.len() == 1, |number| ports.iter().any(|port| port.port == i32::from(number))) {
            let numbers = Vec::from_iter(ports.iter().map(|port| port.port.to_string())).join(", ");
            return Err(CliError::Usage(format!("pass --port with one of the ports of {}: {numbers}", app.name)).into());
        }

        // The hub sends each request straight to an endpoint.
        let autoscalers = app.api::<HorizontalPodAutoscaler>().list(&ListParams::default()).await?;
        if autoscalers.iter().any(|it| it.spec.scale_target_ref.name == app.name && it.spec.min_replicas == Some(0)) {
            return Err(CliError::Usage(format!(
                "{} scales to zero, and a site cannot wake it; give it a minimum of 1",
                app.name
            ))
            .into());
        }
        Ok(())
    }

    /// Returns the name of the header with the site's name, which is also a secret of the app.
    async fn header(&self, app: &AppClient) -> Result<Vec<u8>, ClientError> {
        if let Err(unused @ rollout::Error::SecretUnused(_)) = secret::deployed_template(app).await {
            print_hint(&format!("warning: the app will not learn which site has called, because {unused}"));
        }

        let stored = Store(app).get().await?.and_then(|secret| secret.data?.remove(HEADER_KEY)).map(|value| value.0);
        let header = stored.filter(|name| name.starts_with(HEADER_PREFIX.as_bytes())).unwrap_or_else(|| {
            let mut random = [0; HEADER_RANDOM_BYTES];
            OsEntropy.fill(&mut random);
            format!("{HEADER_PREFIX}{}", hex::encode(random)).into_bytes()
        });

        let changes = Changes::from([(HEADER_KEY.to_owned(), Some(header.clone()))]);
        let write = Store(app).write(&changes).await?;
        let restart =
            secret::Restart { timeout: Duration::from_secs(self.timeout.into()), runs_release_command: false };
        match secret::roll_out(app, &write, &changes, restart).await {
            Ok(_) | Err(rollout::Error::SecretUnused(_)) => Ok(header),
            Err(error) => Err(error.into()),
        }
    }
}

pub async fn withdraw(target: &Target) -> Result<(), ClientError> {
    let client = target.scope.cluster.client()?;
    let keys = target.keys(&client).await?;
    for key in &keys {
        if grants::edit(&client, key, |data| data.clear()).await?.is_empty() {
            let message = format!("{} has no offer to {}; see `coracle site offers`", key.name, key.scope);
            return Err(CliError::Usage(message).into());
        }
        print_line(&format!("withdrew {} from {}", key.name, key.scope));
    }

    // Success must mean that the sites have lost their access.
    let mut sites = super::list(&client).await?;
    sites.retain(|site| keys.iter().any(|key| key.scope.contains(site)));
    let offers = grants::list(&client, Kind::Service, &target.scope.namespace()).await?;
    match offers
        .iter()
        .find(|offer| offer.key.name == target.service && sites.iter().any(|site| offer.applies_to(site)))
    {
        Some(offer) => {
            let message = format!("{} is still offered to {}; withdraw that too", target.service, offer.key.scope);
            Err(CliError::Usage(message).into())
        }
        None => Ok(()),
    }
}

pub async fn list(scope: &Scope) -> Result<(), ClientError> {
    let offers = grants::list(&scope.cluster.client()?, Kind::Service, &scope.namespace()).await?;
    print_table(
        &["SERVICE", "SITES"],
        offers.iter().map(|offer| [offer.key.name.clone(), offer.key.scope.to_string()]),
    );
    Ok(())
}
