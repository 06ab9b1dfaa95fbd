//! Declarative nftables tables with incremental updates.
