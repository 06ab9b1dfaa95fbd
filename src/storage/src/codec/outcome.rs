//! Binary encoding of [`Outcome`].

use super::{CodecError, Reader, Writer, begin, open};
use crate::{KeyValue, Lease, OpResponse, Outcome, RangeResponse, Rejection, TxnResponse, command::MAX_DEPTH};

impl Outcome {
    /// Encodes the outcome as it is sent between peers.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        match self {
            Self::Done { revision } => {
                writer.u8(1);
                writer.u64(*revision);
            }
            Self::Txn(response) => {
                writer.u8(2);
                write_txn(&mut writer, response);
            }
            Self::Rejected(rejection) => {
                writer.u8(3);
                write_rejection(&mut writer, rejection);
            }
            Self::Granted(lease) => {
                writer.u8(4);
                writer.i64(lease.id);
                writer.u64(lease.ttl_seconds);
            }
        }

        writer.finish()
    }

    /// Decodes the output of [`Outcome::encode`].
    ///
    /// # Errors
    /// Fails if the input is truncated, has trailing bytes or contains an unknown tag.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut reader = open(bytes)?;
        let outcome = match reader.u8()? {
            1 => Self::Done { revision: reader.u64()? },
            2 => Self::Txn(read_txn(&mut reader, 0)?),
            3 => Self::Rejected(read_rejection(&mut reader)?),
            4 => Self::Granted(Lease { id: reader.i64()?, ttl_seconds: reader.u64()? }),
            found => return Err(CodecError::Unknown { what: "outcome", found }),
        };
        reader.finish()?;
        Ok(outcome)
    }
}

fn write_txn(writer: &mut Writer, response: &TxnResponse) {
    writer.bool(response.succeeded);
    writer.u64(response.revision);
    writer.list(&response.responses, write_op_response);
}

fn read_txn(reader: &mut Reader, depth: usize) -> Result<TxnResponse, CodecError> {
    // Same limit as for requests: corrupt input must not overflow the stack.
    if depth > MAX_DEPTH {
        return Err(CodecError::Unknown { what: "response nesting depth", found: u8::MAX });
    }
    Ok(TxnResponse {
        succeeded: reader.bool()?,
        revision: reader.u64()?,
        responses: reader.list(|reader| read_op_response(reader, depth))?,
    })
}

fn write_rejection(writer: &mut Writer, rejection: &Rejection) {
    match rejection {
        Rejection::Compacted { requested, compacted } => {
            writer.u8(1);
            writer.u64(*requested);
            writer.u64(*compacted);
        }
        Rejection::FutureRevision { requested, current } => {
            writer.u8(2);
            writer.u64(*requested);
            writer.u64(*current);
        }
        Rejection::TooLarge { size, limit } => {
            writer.u8(3);
            writer.u64(*size as u64);
            writer.u64(*limit as u64);
        }
        Rejection::Invalid(message) => {
            writer.u8(4);
            writer.bytes(message.as_bytes());
        }
        Rejection::LeaseNotFound(id) => {
            writer.u8(5);
            writer.i64(*id);
        }
        Rejection::LeaseExists(id) => {
            writer.u8(6);
            writer.i64(*id);
        }
        Rejection::KeyNotFound(key) => {
            writer.u8(7);
            writer.bytes(key.as_bytes());
        }
        Rejection::DuplicateKey(key) => {
            writer.u8(8);
            writer.bytes(key.as_bytes());
        }
        Rejection::NoSpace => writer.u8(9),
        Rejection::ClusterCorrupt => writer.u8(10),
    }
}

fn read_rejection(reader: &mut Reader) -> Result<Rejection, CodecError> {
    let size = |number| usize::try_from(number).unwrap_or(usize::MAX);
    let text = |reader: &mut Reader| reader.bytes().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(match reader.u8()? {
        1 => Rejection::Compacted { requested: reader.u64()?, compacted: reader.u64()? },
        2 => Rejection::FutureRevision { requested: reader.u64()?, current: reader.u64()? },
        3 => Rejection::TooLarge { size: size(reader.u64()?), limit: size(reader.u64()?) },
        4 => Rejection::Invalid(text(reader)?),
        5 => Rejection::LeaseNotFound(reader.i64()?),
        6 => Rejection::LeaseExists(reader.i64()?),
        7 => Rejection::KeyNotFound(text(reader)?),
        8 => Rejection::DuplicateKey(text(reader)?),
        9 => Rejection::NoSpace,
        10 => Rejection::ClusterCorrupt,
        found => return Err(CodecError::Unknown { what: "rejection", found }),
    })
}

fn write_key_value(writer: &mut Writer, kv: &KeyValue) {
    writer.bytes(&kv.key);
    writer.bytes(&kv.value);
    writer.u64(kv.create_revision);
    writer.u64(kv.mod_revision);
    writer.u64(kv.version);
    writer.i64(kv.lease);
}

fn read_key_value(reader: &mut Reader) -> Result<KeyValue, CodecError> {
    Ok(KeyValue {
        key: reader.bytes()?,
        value: reader.bytes()?,
        create_revision: reader.u64()?,
        mod_revision: reader.u64()?,
        version: reader.u64()?,
        lease: reader.i64()?,
    })
}

fn write_op_response(writer: &mut Writer, response: &OpResponse) {
    match response {
        OpResponse::Put { prev_kv } => {
            writer.u8(1);
            writer.option(prev_kv.as_ref(), write_key_value);
        }
        OpResponse::DeleteRange { prev_kvs } => {
            writer.u8(2);
            writer.list(prev_kvs, write_key_value);
        }
        OpResponse::Range(response) => {
            writer.u8(3);
            writer.u64(response.revision);
            writer.list(&response.kvs, write_key_value);
            writer.bool(response.more);
            writer.u64(response.count);
        }
        OpResponse::Txn(response) => {
            writer.u8(4);
            write_txn(writer, response);
        }
    }
}

fn read_op_response(reader: &mut Reader, depth: usize) -> Result<OpResponse, CodecError> {
    Ok(match reader.u8()? {
        1 => OpResponse::Put { prev_kv: reader.option(read_key_value)? },
        2 => OpResponse::DeleteRange { prev_kvs: reader.list(read_key_value)? },
        3 => OpResponse::Range(RangeResponse {
            revision: reader.u64()?,
            kvs: reader.list(read_key_value)?,
            more: reader.bool()?,
            count: reader.u64()?,
        }),
        4 => OpResponse::Txn(read_txn(reader, depth + 1)?),
        found => return Err(CodecError::Unknown { what: "operation response", found }),
    })
}
