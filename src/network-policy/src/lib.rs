//! NetworkPolicy enforcement with nftables.
