//! The tags that select a variant in the encoding.
//!
//! They are stored in the Raft log and sent between versions, so a value must never change or be reused.

/// The variants of [`Command`](crate::Command).
pub mod command {
    pub const TXN: u8 = 1;
    pub const COMPACT: u8 = 2;
    /// The store chooses the lease ID.
    pub const LEASE_GRANT: u8 = 3;
    pub const LEASE_REVOKE: u8 = 4;
    pub const LEASE_GRANT_WITH_ID: u8 = 5;
    pub const ALARM: u8 = 6;
    pub const SKIP_REVISIONS: u8 = 7;
}

/// The variants of [`Compare`](crate::Compare).
pub mod compare {
    pub const MOD_REVISION: u8 = 1;
    pub const CREATE_REVISION: u8 = 2;
    pub const VERSION: u8 = 3;
    pub const VALUE: u8 = 4;
    pub const LEASE: u8 = 5;
    /// Followed by the end of the range, and by the comparison that applies to each key.
    pub const RANGE: u8 = 6;
}

/// The variants of [`CompareOp`](crate::CompareOp).
pub mod compare_op {
    pub const EQUAL: u8 = 1;
    pub const NOT_EQUAL: u8 = 2;
    pub const GREATER: u8 = 3;
    pub const LESS: u8 = 4;
}

/// The variants of [`Op`](crate::Op).
pub mod op {
    pub const PUT: u8 = 1;
    pub const DELETE_RANGE: u8 = 2;
    pub const RANGE: u8 = 3;
    pub const UPDATE: u8 = 4;
    pub const TXN: u8 = 5;
}

/// The variants of [`Outcome`](crate::Outcome).
pub mod outcome {
    pub const DONE: u8 = 1;
    pub const TXN: u8 = 2;
    pub const REJECTED: u8 = 3;
    pub const GRANTED: u8 = 4;
}

/// The variants of [`Rejection`](crate::Rejection).
pub mod rejection {
    pub const COMPACTED: u8 = 1;
    pub const FUTURE_REVISION: u8 = 2;
    pub const TOO_LARGE: u8 = 3;
    pub const INVALID: u8 = 4;
    pub const LEASE_NOT_FOUND: u8 = 5;
    pub const LEASE_EXISTS: u8 = 6;
    pub const KEY_NOT_FOUND: u8 = 7;
    pub const DUPLICATE_KEY: u8 = 8;
    pub const NO_SPACE: u8 = 9;
    pub const CLUSTER_CORRUPT: u8 = 10;
}

/// The variants of [`OpResponse`](crate::OpResponse).
pub mod op_response {
    pub const PUT: u8 = 1;
    pub const DELETE_RANGE: u8 = 2;
    pub const RANGE: u8 = 3;
    pub const TXN: u8 = 4;
}
