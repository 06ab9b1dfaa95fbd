//! The `KV` service.

mod range;
mod request;
mod response;

use storage::{KeyRange, OpResponse, Txn, TxnResponse};
use tonic::{Request, Response, Status};

use self::{request::ValidatedTxn, response::ResponseBuilder};
use crate::{
    EtcdServer,
    convert::unsigned,
    error,
    pb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        RangeRequest, RangeResponse, RequestOp, TxnRequest, kv_server::Kv, request_op, response_op,
    },
};

/// Number of compacted versions deleted per batch during a physical compaction.
const RECLAIM_BATCH: usize = 4096;

#[tonic::async_trait]
impl Kv for EtcdServer {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let request = request.into_inner();
        range::check(&request)?;

        let store_request = range::to_store_request(&request);
        let found = if request.serializable {
            self.check_healthy()?;
            self.read_local(move |keyspace| keyspace.range(&store_request)).await?
        } else {
            self.store.range(store_request).await.map_err(error::from_store)?
        };
        let revision = found.revision.max(if request.revision > 0 { self.store.revision() } else { 0 });
        let mut response = range::to_response(&request, found);
        response.header = self.header(revision);
        Ok(Response::new(response))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let request = request.into_inner();
        let lease = request.lease;
        let put = match self.run_op(request_op::Request::RequestPut(request)).await {
            // Outside a transaction, etcd checks the lease before the key.
            Err(status) if lease != 0 && status.message() == error::key_not_found().message() => {
                let missing = self.read_local(move |keyspace| keyspace.lease(lease)).await?.is_none();
                return Err(if missing { error::lease_not_found() } else { status });
            }
            other => other?,
        };
        match put {
            response_op::Response::ResponsePut(response) => Ok(Response::new(response)),
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let op = request_op::Request::RequestDeleteRange(request.into_inner());
        match self.run_op(op).await? {
            response_op::Response::ResponseDeleteRange(response) => Ok(Response::new(response)),
            other => Err(unexpected(&other)),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<crate::pb::TxnResponse>, Status> {
        let request = request.into_inner();
        let (serializable, txn) = (request::is_serializable(&request), self.validate_txn(&request)?);
        let result = if serializable && txn.is_read_only() {
            self.check_healthy()?;
            self.read_local(move |keyspace| keyspace.read_txn(&txn)).await?
        } else {
            self.store.txn(txn).await.map_err(error::from_store)?
        };
        let mut response = ResponseBuilder::new(&result).txn(&request, result);
        response.header = self.header(unsigned(response.header.map_or(0, |header| header.revision)));
        Ok(Response::new(response))
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let CompactionRequest { revision, physical } = request.into_inner();
        self.store.compact(unsigned(revision)).await.map_err(error::from_store)?;
        if physical {
            self.read_local(|keyspace| {
                while keyspace.reclaim(RECLAIM_BATCH)? {}
                Ok(())
            })
            .await?;
        }
        Ok(Response::new(CompactionResponse { header: self.current_header() }))
    }
}

impl EtcdServer {
    /// Runs a single operation as its own transaction.
    async fn run_op(&self, op: request_op::Request) -> Result<response_op::Response, Status> {
        let request = TxnRequest { success: vec![RequestOp { request: Some(op) }], ..TxnRequest::default() };
        let txn = self.validate_txn(&request)?;
        let result = self.store.txn(txn).await.map_err(error::from_store)?;
        let revision = result.revision;
        let mut response = ResponseBuilder::new(&result).txn(&request, result);
        let Some(mut op_response) = response.responses.pop().and_then(|op| op.response) else {
            return Err(Status::internal("etcdserver: the store returned no response"));
        };
        match &mut op_response {
            response_op::Response::ResponsePut(put) => put.header = self.header(revision),
            response_op::Response::ResponseDeleteRange(delete) => delete.header = self.header(revision),
            _ => {}
        }
        Ok(op_response)
    }

    /// Validates a transaction, rejects writes to reserved keys, and converts it for the store.
    fn validate_txn(&self, request: &TxnRequest) -> Result<Txn, Status> {
        let ValidatedTxn { txn, writes } = request::validate_txn(request)?;
        writes.iter().try_for_each(|range: &KeyRange| self.check_not_reserved(range))?;
        Ok(txn)
    }
}

fn unexpected(response: &response_op::Response) -> Status {
    Status::internal(format!("etcdserver: unexpected response from the store: {response:?}"))
}

/// Whether an operation changed the keyspace.
fn is_write(response: &OpResponse) -> bool {
    match response {
        OpResponse::Put { .. } => true,
        OpResponse::DeleteRange { prev_kvs } => !prev_kvs.is_empty(),
        OpResponse::Range(_) => false,
        OpResponse::Txn(inner) => has_writes(inner),
    }
}

fn has_writes(response: &TxnResponse) -> bool {
    response.responses.iter().any(is_write)
}
