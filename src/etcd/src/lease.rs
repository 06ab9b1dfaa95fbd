//! The `Lease` service.

use std::{pin::Pin, time::Duration};

use futures::{Stream, StreamExt};
use storage::StoreError;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    EtcdServer,
    convert::unsigned,
    error,
    pb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse, lease_server::Lease,
    },
    server::signed,
};

/// The minimum TTL, which etcd derives from its default timers: a lease must outlast an election.
const MIN_TTL_SECONDS: i64 = 2;
/// The maximum TTL, which is the store's limit.
const MAX_TTL_SECONDS: i64 = 366 * 24 * 3600;

#[tonic::async_trait]
impl Lease for EtcdServer {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let LeaseGrantRequest { ttl, id } = request.into_inner();
        if ttl > MAX_TTL_SECONDS {
            return Err(error::lease_too_long());
        }

        let ttl = Duration::from_secs(unsigned(ttl.max(MIN_TTL_SECONDS)));
        let granted = if id != 0 {
            self.store.lease_grant_with_id(id, ttl).await
        } else {
            loop {
                // IDs are random so that, as with etcd, a client cannot guess another's lease by counting.
                match self.store.lease_grant_with_id(self.random_id(), ttl).await {
                    Err(StoreError::LeaseExists(_)) => {}
                    other => break other,
                }
            }
        };
        let granted = granted.map_err(error::from_store)?;
        let (header, error) = (self.current_header(), String::new());
        Ok(Response::new(LeaseGrantResponse { header, id: granted.id, ttl: signed(granted.ttl_seconds), error }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let id = request.into_inner().id;
        self.check_lease_not_reserved(id).await?;
        self.store.lease_revoke(id).await.map_err(error::from_store)?;
        Ok(Response::new(LeaseRevokeResponse { header: self.current_header() }))
    }

    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let server = self.clone();
        let responses = request.into_inner().then(move |request| {
            let server = server.clone();
            async move { server.keep_alive(request?.id).await }
        });
        let stopping = self.tasks.stopping().cancelled_owned();
        Ok(Response::new(Box::pin(responses.take_until(Box::pin(stopping)))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let remaining = match self.store.lease_remaining(id).await {
            Ok(remaining) => remaining,
            Err(StoreError::LeaseNotFound(_)) => {
                let header = self.current_header();
                return Ok(Response::new(LeaseTimeToLiveResponse {
                    header,
                    id,
                    ttl: -1,
                    granted_ttl: 0,
                    keys: vec![],
                }));
            }
            Err(error) => return Err(error::from_store(error)),
        };

        let (lease, keys) = self
            .read_local(move |keyspace| Ok((keyspace.lease(id)?, if keys { keyspace.lease_keys(id)? } else { vec![] })))
            .await?;
        Ok(Response::new(LeaseTimeToLiveResponse {
            header: self.current_header(),
            id,
            ttl: signed(remaining.as_secs()),
            granted_ttl: lease.map_or(0, |lease| signed(lease.ttl_seconds)),
            keys,
        }))
    }

    async fn lease_leases(&self, _: Request<LeaseLeasesRequest>) -> Result<Response<LeaseLeasesResponse>, Status> {
        let leases = self.read_local(|keyspace| keyspace.leases()).await?;
        let leases = leases.into_iter().map(|lease| LeaseStatus { id: lease.id }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: self.current_header(), leases }))
    }
}

impl EtcdServer {
    /// Renews a lease. As in etcd, a missing lease is reported with a TTL of 0 rather than an error.
    async fn keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        self.check_lease_not_reserved(id).await?;
        let ttl = match self.store.lease_keep_alive(id).await {
            // Round to the nearest second: the timer was just reset, so it is only a fraction off.
            Ok(ttl) => signed((ttl + Duration::from_millis(500)).as_secs()),
            Err(StoreError::LeaseNotFound(_)) => 0,
            Err(error) => return Err(error::from_store(error)),
        };
        Ok(LeaseKeepAliveResponse { header: self.current_header(), id, ttl })
    }

    /// Returns a random lease ID above the sequential ones that the API server's leases get.
    fn random_id(&self) -> i64 {
        let mut bytes = [0; 8];
        self.entropy.fill(&mut bytes);
        (i64::from_le_bytes(bytes) & i64::MAX) | 1 << 40
    }
}
