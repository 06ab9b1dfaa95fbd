//! The tokens controller. Populates Secrets of type `kubernetes.io/service-account-token` and deletes those whose
//! ServiceAccount no longer exists.
//!
//! Tokens come from the TokenRequest API. Each is bound to its Secret and has the maximum lifetime.

pub mod plan;

use std::{collections::HashMap, sync::Arc};

use api_client::{Delta, ObjectKey, Reflector};
use k8s_openapi::api::{
    authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec},
    core::v1::{Secret, ServiceAccount},
};
use kube::{Api, Client, ResourceExt, api::PostParams, runtime::watcher};
use parking_lot::Mutex;

use self::plan::Step;
use crate::{
    framework::{Context, Informer, Key, Outcome, Queue, SyncError, ignore_not_found, spawn_workers},
    preconditions::same_uid,
};

const NAME: &str = "tokens-controller";
/// The maximum `expirationSeconds` of a TokenRequest.
const MAX_EXPIRATION_SECONDS: i64 = 1 << 32;

#[derive(Debug, thiserror::Error)]
#[error("failed to request a token for ServiceAccount {account}: the response has no token")]
struct MissingToken {
    account: String,
}

struct Controller {
    client: Client,
    accounts: Informer<ServiceAccount>,
    root_ca: String,
}

/// Starts the tokens controller.
pub fn start(context: &Context) {
    let client = context.clients.manager();
    let accounts = context.informers.of::<ServiceAccount>();
    let queue: Queue<Key> = Queue::new(context.clock.clone());

    // Maps each token Secret to its ServiceAccount. Only keys are stored, because caching all Secrets would use too
    // much memory.
    let secret_accounts: Arc<Mutex<HashMap<Key, Key>>> = Arc::default();
    let account_queue = queue.clone();
    let names = secret_accounts.clone();
    accounts.on_change(move |change| {
        if change.old.is_none() || change.new.is_none() {
            let account = Key::of(&**change.object());
            let names = names.lock();
            names
                .iter()
                .filter(|(_, owner)| **owner == account)
                .for_each(|(secret, _)| account_queue.add(secret.clone()));
        }
    });

    let secrets = Api::<Secret>::all(client.clone());
    let watch_queue = queue.clone();
    let config = watcher::Config::default().fields(&format!("type={}", plan::TYPE));
    context.tasks.spawn(NAME, async move {
        let mut reflector = Reflector::new(secrets, config, |secret| {
            plan::account_of(&secret).map(|account| Key::new(Key::of(&*secret).namespace, account))
        });
        let key_of = |secret: ObjectKey| Key::new(secret.namespace, secret.name);

        while let Some(delta) = reflector.next().await {
            let mut secret_accounts = secret_accounts.lock();
            match delta {
                Delta::Replace(listed) => {
                    *secret_accounts = listed.into_iter().map(|(secret, account)| (key_of(secret), account)).collect();
                    secret_accounts.keys().for_each(|secret| watch_queue.add(secret.clone()));
                }
                Delta::Apply(secret, account) => {
                    let secret = key_of(secret);
                    secret_accounts.insert(secret.clone(), account);
                    watch_queue.add(secret);
                }
                Delta::Delete(secret, _) => {
                    secret_accounts.remove(&key_of(secret));
                }
            }
        }
    });

    let controller = Arc::new(Controller { client, accounts, root_ca: context.root_ca.clone() });
    spawn_workers(context, NAME, 1, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let secrets = Api::<Secret>::namespaced(self.client.clone(), &key.namespace);
        let Some(secret) = secrets.get_opt(&key.name).await? else { return Ok(Outcome::Done) };
        let Some(name) = plan::account_of(&secret).map(str::to_owned) else { return Ok(Outcome::Done) };
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &key.namespace);
        let cached = self.accounts.get(&Key::new(key.namespace.clone(), name.as_str()));
        let account = match cached {
            Some(account) => Some(ServiceAccount::clone(&account)),
            // The cache may be stale, so check with the API server.
            None => accounts.get_opt(&name).await?,
        };

        match plan::plan(&secret, account.as_ref(), &self.root_ca) {
            Step::Keep => {}
            Step::Delete => ignore_not_found(secrets.delete(&key.name, &same_uid(&secret)).await)?,
            Step::Populate(populated, false) => self.replace(&secrets, &populated).await?,
            Step::Populate(populated, true) => {
                let request = TokenRequest {
                    spec: Some(TokenRequestSpec {
                        audiences: None,
                        bound_object_ref: Some(BoundObjectReference {
                            api_version: Some("v1".to_owned()),
                            kind: Some("Secret".to_owned()),
                            name: secret.metadata.name.clone(),
                            uid: secret.uid(),
                        }),
                        expiration_seconds: Some(MAX_EXPIRATION_SECONDS),
                    }),
                    ..TokenRequest::default()
                };
                let response = accounts.create_token_request(&name, &PostParams::default(), &request).await?;
                let token = response.status.and_then(|status| status.token).filter(|token| !token.is_empty());
                let token = token.ok_or_else(|| SyncError::controller(MissingToken { account: name }))?;
                self.replace(&secrets, &plan::with_token(*populated, token)).await?;
            }
        }

        Ok(Outcome::Done)
    }

    async fn replace(&self, secrets: &Api<Secret>, secret: &Secret) -> Result<(), SyncError> {
        Ok(ignore_not_found(secrets.replace(&secret.name_any(), &PostParams::default(), secret).await)?)
    }
}
