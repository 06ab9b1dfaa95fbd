//! The routing configuration that the ingress controller sends to the ingress proxies.
