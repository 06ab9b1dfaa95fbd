//! Options of the key-value and SQLite services for Wasm guests.

use clap::Args;
use cli_base::heading;
use server::{KeyValueLimits, SqliteLimits};

/// Quotas and rate limits. The leader's values apply to writes.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::GUEST_DATA)]
pub struct GuestDataOptions {
    /// Bytes that the Wasm guests of one namespace may keep in the cluster's key-value store; 0 is unlimited
    #[arg(long, env = "CORACLE_KEYVALUE_QUOTA", default_value_t = 64 << 20, value_name = "BYTES")]
    pub keyvalue_quota: u64,
    /// Keys that the Wasm guests of one namespace may keep in the cluster's key-value store; 0 is unlimited
    #[arg(long, env = "CORACLE_KEYVALUE_MAX_KEYS", default_value_t = 100_000, value_name = "COUNT")]
    pub keyvalue_max_keys: u64,
    /// Bytes that all namespaces together may keep in the cluster's key-value store; 0 is unlimited
    #[arg(long, env = "CORACLE_KEYVALUE_TOTAL_QUOTA", default_value_t = 256 << 20, value_name = "BYTES")]
    pub keyvalue_total_quota: u64,
    /// Key-value bytes per second that one namespace may write; all together get four times as much; 0 is unlimited
    #[arg(long, env = "CORACLE_KEYVALUE_WRITE_RATE", default_value_t = 16 << 20, value_name = "BYTES")]
    pub keyvalue_write_rate: u64,
    /// Key-value bytes per second that one namespace may read from this server; all together get four times as much; 0
    /// is unlimited
    #[arg(long, env = "CORACLE_KEYVALUE_READ_RATE", default_value_t = 64 << 20, value_name = "BYTES")]
    pub keyvalue_read_rate: u64,
    /// Bytes that the replicated SQLite databases of one namespace may have; 0 is unlimited
    #[arg(long, env = "CORACLE_SQLITE_QUOTA", default_value_t = 2 << 30, value_name = "BYTES")]
    pub sqlite_quota: u64,
    /// Bytes that the replicated SQLite databases of all namespaces together may have; 0 is unlimited
    #[arg(long, env = "CORACLE_SQLITE_TOTAL_QUOTA", default_value_t = 4 << 30, value_name = "BYTES")]
    pub sqlite_total_quota: u64,
}

impl GuestDataOptions {
    /// Returns the quotas of replicated SQLite databases.
    pub fn sqlite_limits(&self) -> SqliteLimits {
        SqliteLimits { namespace_bytes: self.sqlite_quota, total_bytes: self.sqlite_total_quota }
    }

    /// Returns the limits of the key-value service.
    pub fn keyvalue_limits(&self) -> KeyValueLimits {
        KeyValueLimits {
            namespace_bytes: self.keyvalue_quota,
            namespace_keys: self.keyvalue_max_keys,
            total_bytes: self.keyvalue_total_quota,
            write_rate: self.keyvalue_write_rate,
            read_rate: self.keyvalue_read_rate,
        }
    }
}
