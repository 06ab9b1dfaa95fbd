//! Random NetworkPolicies, and a reference model that evaluates them. It shares no code with the implementation.

mod generate;
mod model;

pub use generate::Generator;
pub use model::{Endpoint, Labels, Model, ModelPod, NamedPort};
