//! Translates Ingress and Gateway API objects into routing configuration.
