//! The connections on which guests publish. They are pooled per container, and send no pings.

use std::{path::PathBuf, sync::Arc};

use tokio::{sync::OnceCell, time::timeout};

use super::{Client, Options, PUBLISH_TIMEOUT, check_message, uplink::Uplink};
use crate::{
    ContainerContext, Host,
    broker::{BrokerError, Message, client_ids::client_id},
    database::{Client as _, Exclusive, Lease, Pool, Registry},
};

/// Another replica that has the same client ID can close the connection at any time.
const FIXED_ID_ATTEMPTS: usize = 3;

/// A lease on a connection, which all instances that use its client ID share.
type SharedLease = OnceCell<Lease<Exclusive<Client>>>;

static POOLS: Registry<PathBuf, Pool<Exclusive<Client>>> = Registry::new();
/// The connections with a fixed client ID that are in use, by pool and by the URL with its credentials.
static SHARED_LEASES: Registry<(PathBuf, [String; 4]), SharedLease> = Registry::new();

/// The publishers of one component.
pub(crate) struct Publishers {
    pub host: Arc<dyn Host>,
    pool: Arc<Pool<Exclusive<Client>>>,
    pool_key: PathBuf,
    scratch_dir: PathBuf,
}

/// A guest's connection. It reconnects if the broker has closed it.
pub(crate) struct Publisher {
    pub options: Options,
    host: Arc<dyn Host>,
    pool: Arc<Pool<Exclusive<Client>>>,
    lease: Arc<SharedLease>,
    /// Set if a trigger of the container has the same client ID.
    uplink: Option<Arc<Uplink>>,
}

impl Publishers {
    pub fn new(context: &ContainerContext<'_>, host: Arc<dyn Host>) -> Self {
        let pool_key = context.pool_key();
        Self { host, pool: POOLS.get(pool_key.clone()), pool_key, scratch_dir: context.scratch_dir.to_owned() }
    }

    pub async fn open(&self, mut options: Options) -> Result<Publisher, BrokerError> {
        let uplink = Uplink::find(&self.scratch_dir, &options);
        let lease = match options.fixed_id().filter(|_| uplink.is_none()).map(str::to_owned) {
            Some(id) => {
                let url = &options.url;
                let key = [url.to_string(), id, url.username.clone(), url.password.clone()];
                SHARED_LEASES.get((self.pool_key.clone(), key))
            }
            // While a trigger's connection is in another replica, its ID would evict that.
            None => {
                options.client_id = client_id(&uuid::Uuid::new_v4().to_string());
                Arc::default()
            }
        };

        let publisher = Publisher { options, host: self.host.clone(), pool: self.pool.clone(), lease, uplink };
        if !publisher.uplink.as_ref().is_some_and(|uplink| uplink.accepts(&publisher.options)) {
            publisher.lease().await?;
        }
        Ok(publisher)
    }
}

impl Publisher {
    pub async fn publish(&self, message: &Message, qos: u8) -> Result<(), BrokerError> {
        check_message(message)?;
        let _memory = self.host.reserve(message.topic.len() + message.payload.len() * 2)?;
        if let Some(uplink) = &self.uplink
            && let Some(result) = uplink.publish(&self.options, message, qos).await
        {
            return result;
        }

        let mut slot = self.lease().await?.client.lock().await;
        // A repetition could deliver a message of QoS 2 twice.
        let mut attempts = if self.options.fixed_id().is_some() && qos < 2 { FIXED_ID_ATTEMPTS } else { 1 };
        loop {
            let mut client = match slot.take().take_if(Client::is_idle) {
                Some(client) => client,
                None => Client::connect(&*self.host, &self.options).await?,
            };
            attempts -= 1;
            match timeout(PUBLISH_TIMEOUT, client.publish(message, qos)).await? {
                Ok(()) => {
                    *slot = Some(client);
                    return Ok(());
                }
                Err(error) if attempts > 0 && error.is_takeover() => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn lease(&self) -> Result<&Lease<Exclusive<Client>>, BrokerError> {
        let url = &self.options.url;
        let connect = async { Ok(Exclusive::new(url.clone(), Client::connect(&*self.host, &self.options).await?)) };
        self.lease.get_or_try_init(|| self.pool.acquire(url, connect)).await
    }
}
