//! The Pod conditions for an in-place resize, which exist only while it is pending or in progress.

use k8s_openapi::api::core::v1::PodCondition;

/// The resize condition types.
pub(super) const TYPES: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

/// The state of an in-place resize.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResizeStatus {
    /// Set if the resize is deferred or infeasible.
    pub pending: Option<ResizeCondition>,
    /// Set if the resize is allocated and being applied.
    pub progress: Option<ResizeCondition>,
}

/// The content of one resize condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResizeCondition {
    /// `Deferred`, `Infeasible` or `Error`. Empty for a resize that is progressing normally.
    pub reason: &'static str,
    /// The human-readable explanation.
    pub message: String,
    /// The Pod generation that the condition refers to.
    pub generation: i64,
}

impl ResizeStatus {
    pub(super) fn conditions(&self) -> impl Iterator<Item = PodCondition> {
        TYPES.into_iter().zip([&self.pending, &self.progress]).filter_map(|(kind, condition)| {
            let ResizeCondition { reason, message, generation } = condition.as_ref()?;
            Some(PodCondition {
                type_: kind.to_owned(),
                status: "True".to_owned(),
                reason: Some((*reason).to_owned()).filter(|reason| !reason.is_empty()),
                message: Some(message.clone()).filter(|message| !message.is_empty()),
                observed_generation: Some(*generation),
                ..Default::default()
            })
        })
    }
}
