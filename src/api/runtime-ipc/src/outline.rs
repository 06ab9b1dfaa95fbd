//! Checks a worker's relayed requests without copying them.
//!
//! An outline has the fields of a request that decide its namespace, and the memory that a server needs to decode it. prost skips
//! the others, and treats a repeated field as it does on the server.

use bytes::Bytes;
use prost::Message;

/// Outlines a [`keyvalue_proto::Request`].
#[derive(Clone, PartialEq, Message)]
struct KeyValueRequest {
    #[prost(bytes = "bytes", tag = "1")]
    namespace: Bytes,
    #[prost(message, repeated, tag = "4")]
    operations: Vec<()>,
    #[prost(message, repeated, tag = "5")]
    watch: Vec<()>,
}

/// Outlines a [`sqlite_proto::Request`].
#[derive(Clone, PartialEq, Message)]
struct SqliteRequest {
    #[prost(bytes = "bytes", tag = "1")]
    namespace: Bytes,
    #[prost(message, required, tag = "9")]
    stage: Write,
    #[prost(message, required, tag = "10")]
    commit: Write,
}

/// Outlines a [`sqlite_proto::Write`].
#[derive(Clone, PartialEq, Message)]
struct Write {
    #[prost(message, repeated, tag = "5")]
    pages: Vec<()>,
}

pub(crate) fn allows_key_value(request: Bytes, namespace: &str) -> bool {
    KeyValueRequest::decode(request).is_ok_and(|request| {
        request.namespace == namespace.as_bytes()
            && request.operations.len() <= keyvalue_proto::BATCH_OPERATIONS_MAX
            && request.watch.len() <= keyvalue_proto::WATCH_READS_MAX
    })
}

pub(crate) fn allows_sqlite(request: Bytes, namespace: &str) -> bool {
    SqliteRequest::decode(request).is_ok_and(|request| {
        let pages = request.stage.pages.len() + request.commit.pages.len();
        request.namespace == namespace.as_bytes() && pages <= sqlite_proto::PART_PAGES_MAX as usize
    })
}

#[cfg(test)]
mod tests {
    use keyvalue_proto::{BATCH_OPERATIONS_MAX, Operation};
    use sqlite_proto::{Call, PART_PAGES_MAX, Page};

    use super::*;

    #[test]
    fn operations_are_limited() {
        for (count, expected) in [(BATCH_OPERATIONS_MAX, true), (BATCH_OPERATIONS_MAX + 1, false)] {
            let operations = vec![Operation::default(); count];
            let request = keyvalue_proto::Request { namespace: "team".to_owned(), operations, ..Default::default() };
            assert_eq!(allows_key_value(request.encode_to_vec().into(), "team"), expected);
        }
    }

    #[test]
    fn pages_are_limited() {
        for (count, expected) in [(PART_PAGES_MAX, true), (PART_PAGES_MAX + 1, false)] {
            let write = sqlite_proto::Write { pages: vec![Page::default(); count as usize], ..Default::default() };
            for call in [Call::Stage(write.clone()), Call::Commit(write)] {
                let request =
                    sqlite_proto::Request { namespace: "team".to_owned(), call: Some(call), ..Default::default() };
                assert_eq!(allows_sqlite(request.encode_to_vec().into(), "team"), expected);
            }
        }
    }
}
