//! Spin applications: manifests, routes, variables and outbound rules.
