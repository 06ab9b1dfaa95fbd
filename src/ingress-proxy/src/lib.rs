//! The HTTP proxy behind Ingress and Gateway API.
