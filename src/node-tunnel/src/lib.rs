//! The mutual TLS tunnel between nodes.
