//! Builds transaction responses by pairing each requested operation with its result.

use storage::{OpResponse, TxnResponse};

use super::{has_writes, is_write, range};
use crate::{
    pb::{
        self, DeleteRangeResponse, PutResponse, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
        request_op, response_op,
    },
    server::signed,
};

/// Walks a transaction's operations and tracks the revision to report for each.
pub(super) struct ResponseBuilder {
    revision: u64,
}

impl ResponseBuilder {
    pub(super) fn new(result: &TxnResponse) -> Self {
        // Operations before the first change report the previous revision.
        Self { revision: result.revision - u64::from(has_writes(result)) }
    }

    /// Builds the transaction's response. Its header contains only the final revision.
    pub(super) fn txn(&mut self, request: &TxnRequest, result: TxnResponse) -> pb::TxnResponse {
        let ops = if result.succeeded { &request.success } else { &request.failure };
        let end = result.revision;
        let responses =
            ops.iter().zip(result.responses).map(|(op, response)| self.op_response(op, response, end)).collect();
        pb::TxnResponse { header: revision_header(end), succeeded: result.succeeded, responses }
    }

    fn op_response(&mut self, op: &RequestOp, response: OpResponse, end: u64) -> ResponseOp {
        if !matches!(response, OpResponse::Txn(_)) && is_write(&response) {
            self.revision = end;
        }

        let header = revision_header(self.revision);
        let response = match (&op.request, response) {
            (Some(request_op::Request::RequestPut(put)), OpResponse::Put { prev_kv }) => {
                let prev_kv = prev_kv.filter(|_| put.prev_kv).map(Into::into);
                response_op::Response::ResponsePut(PutResponse { header, prev_kv })
            }
            (Some(request_op::Request::RequestDeleteRange(delete)), OpResponse::DeleteRange { prev_kvs }) => {
                let deleted = signed(prev_kvs.len() as u64);
                let prev_kvs = if delete.prev_kv { prev_kvs.into_iter().map(Into::into).collect() } else { Vec::new() };
                response_op::Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
            (Some(request_op::Request::RequestTxn(inner)), OpResponse::Txn(result)) => {
                let mut response = self.txn(inner, result);
                response.header = Some(ResponseHeader::default());
                response_op::Response::ResponseTxn(response)
            }
            (Some(request_op::Request::RequestRange(request)), OpResponse::Range(found)) => {
                range_response(request, found, header)
            }
            // Unreachable: the store's response type always matches the operation.
            (_, _) => return ResponseOp { response: None },
        };
        ResponseOp { response: Some(response) }
    }
}

fn range_response(
    request: &RangeRequest,
    found: storage::RangeResponse,
    header: Option<ResponseHeader>,
) -> response_op::Response {
    let mut response = range::to_response(request, found);
    response.header = header;
    response_op::Response::ResponseRange(response)
}

fn revision_header(revision: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: signed(revision), ..ResponseHeader::default() })
}
