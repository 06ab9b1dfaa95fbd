//! Decodes API responses for the built-in clients as tolerantly as client-go does.
//!
//! The API accepts whatever kube-apiserver's Go types accept, and k8s-openapi's types are stricter: they reject a condition whose
//! `lastTransitionTime` is `null`, for example. A strict decode is tried first, so ordinary objects cost nothing extra.
//!
//! One object never stops a watch: [`watcher`] logs and skips an object that cannot be decoded even so.

mod decode;
mod item;
mod watcher;

pub use decode::{decode, request, request_object};
pub use item::Item;
pub use watcher::watcher;
