//! Validation and conversion of transaction requests.

use bytes::Bytes;
use storage::{CompareOp, KeyRange, Op, Txn};
use tonic::Status;

use super::range;
use crate::{
    convert::key_range,
    error,
    pb::{
        Compare, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op,
    },
};

/// Maximum operations or comparisons in a transaction, like etcd's default `--max-txn-ops`.
const MAX_OPERATIONS: usize = 128;

/// A validated transaction and the ranges that it may write.
pub(super) struct ValidatedTxn {
    pub(super) txn: Txn,
    pub(super) writes: Vec<KeyRange>,
}

/// Validates a transaction as etcd does, and converts it.
pub(super) fn validate_txn(request: &TxnRequest) -> Result<ValidatedTxn, Status> {
    let mut writes = Vec::new();
    let txn = txn(request, &mut writes, MAX_OPERATIONS)?;
    Ok(ValidatedTxn { txn, writes })
}

/// Whether the transaction contains only serializable reads, which this member can serve locally.
pub(super) fn is_serializable(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => range.serializable,
        Some(request_op::Request::RequestTxn(inner)) => is_serializable(inner),
        _ => false,
    })
}

fn txn(request: &TxnRequest, writes: &mut Vec<KeyRange>, allowed: usize) -> Result<Txn, Status> {
    let operations = request.compare.len().max(request.success.len()).max(request.failure.len());
    let remaining = allowed.checked_sub(operations).ok_or_else(error::too_many_operations)?;
    let mut ops = |ops: &[RequestOp]| ops.iter().map(|step| op(step, writes, remaining)).collect::<Result<Vec<_>, _>>();
    let compare = request.compare.iter().map(compare).collect::<Result<_, _>>()?;
    Ok(Txn { compare, success: ops(&request.success)?, failure: ops(&request.failure)? })
}

fn op(step: &RequestOp, writes: &mut Vec<KeyRange>, remaining: usize) -> Result<Op, Status> {
    Ok(match &step.request {
        Some(request_op::Request::RequestRange(request)) => {
            range::check(request)?;
            Op::Range(range::to_store_request(request))
        }
        Some(request_op::Request::RequestPut(request)) => {
            let put = put(request)?;
            writes.push(KeyRange::key(request.key.clone()));
            put
        }
        Some(request_op::Request::RequestDeleteRange(request)) => {
            if request.key.is_empty() {
                return Err(error::empty_key());
            }
            let range = key_range(request.key.clone(), request.range_end.clone());
            writes.push(range.clone());
            Op::DeleteRange { range }
        }
        Some(request_op::Request::RequestTxn(request)) => Op::Txn(txn(request, writes, remaining)?),
        None => return Err(error::key_not_found()),
    })
}

fn put(request: &PutRequest) -> Result<Op, Status> {
    let PutRequest { key, value, lease, ignore_value, ignore_lease, .. } = request;
    if key.is_empty() {
        return Err(error::empty_key());
    }
    if *ignore_value && !value.is_empty() {
        return Err(error::value_provided());
    }
    if *ignore_lease && *lease != 0 {
        return Err(error::lease_provided());
    }

    let key = key.clone();
    Ok(if *ignore_value || *ignore_lease {
        let value = (!ignore_value).then(|| value.clone());
        Op::Update { key, value, lease: (!ignore_lease).then_some(*lease) }
    } else {
        Op::Put { key, value: value.clone(), lease: *lease }
    })
}

fn compare(request: &Compare) -> Result<storage::Compare, Status> {
    if request.key.is_empty() {
        return Err(error::empty_key());
    }

    let unknown = |what: &str, number: i32| Status::invalid_argument(format!("etcdserver: unknown {what} {number}"));
    let target = CompareTarget::try_from(request.target).map_err(|_| unknown("compare target", request.target))?;
    let op = match CompareResult::try_from(request.result).map_err(|_| unknown("compare result", request.result))? {
        CompareResult::Equal => CompareOp::Equal,
        CompareResult::NotEqual => CompareOp::NotEqual,
        CompareResult::Greater => CompareOp::Greater,
        CompareResult::Less => CompareOp::Less,
    };

    // A missing operand, or one for a different target, counts as zero.
    let number =
        |extract: fn(&TargetUnion) -> Option<i64>| request.target_union.as_ref().and_then(extract).unwrap_or(0);
    let count = |extract: fn(&TargetUnion) -> Option<i64>| unsigned_comparison(op, number(extract));
    let key = request.key.clone();
    let each = match target {
        CompareTarget::Version => {
            let (op, value) = count(|given| if let TargetUnion::Version(n) = given { Some(*n) } else { None });
            storage::Compare::Version { key, op, value }
        }
        CompareTarget::Create => {
            let (op, value) = count(|given| if let TargetUnion::CreateRevision(n) = given { Some(*n) } else { None });
            storage::Compare::CreateRevision { key, op, value }
        }
        CompareTarget::Mod => {
            let (op, value) = count(|given| if let TargetUnion::ModRevision(n) = given { Some(*n) } else { None });
            storage::Compare::ModRevision { key, op, value }
        }
        CompareTarget::Lease => storage::Compare::Lease {
            key,
            op,
            value: number(|given| if let TargetUnion::Lease(n) = given { Some(*n) } else { None }),
        },
        CompareTarget::Value => {
            let value = match &request.target_union {
                Some(TargetUnion::Value(value)) => value.clone(),
                _ => Bytes::new(),
            };
            storage::Compare::Value { key, op, value }
        }
    };

    Ok(if request.range_end.is_empty() {
        each
    } else {
        storage::Compare::Range { end: request.range_end.clone(), each: Box::new(each) }
    })
}

/// Converts a comparison with a signed operand into an equivalent one on a revision or version, which is unsigned.
fn unsigned_comparison(op: CompareOp, given: i64) -> (CompareOp, u64) {
    match (u64::try_from(given), op) {
        (Ok(given), op) => (op, given),
        // Every value is greater than a negative operand, just as every value differs from `u64::MAX`.
        (Err(_), CompareOp::Greater | CompareOp::NotEqual) => (CompareOp::NotEqual, u64::MAX),
        (Err(_), CompareOp::Less | CompareOp::Equal) => (CompareOp::Equal, u64::MAX),
    }
}
