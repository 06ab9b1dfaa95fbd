//! Captures the root cause of a failed container creation.
//!
//! libcontainer 0.7.0 returns generic errors ("failed to prepare rootfs") and only logs the cause. The child that calls
//! it therefore installs a tracing subscriber that forwards logged errors.

use std::fmt::{self, Write};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span,
};

use super::report::Reporter;

/// Forwards errors logged by this process and its forks to `reporter`.
pub fn install(reporter: Reporter) {
    // Fails only if a subscriber is installed already, which is harmless.
    let _ = tracing::subscriber::set_global_default(ErrorSubscriber(reporter));
}

struct ErrorSubscriber(Reporter);

impl Subscriber for ErrorSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::ERROR)
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = ErrorMessage::default();
        event.record(&mut text);
        self.0.cause(&format!("{}{}", text.message, text.cause));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[derive(Default)]
struct ErrorMessage {
    message: String,
    cause: String,
}

impl Visit for ErrorMessage {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a `String` cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            "err" | "error" => write!(self.cause, ": {value:?}"),
            _ => Ok(()),
        };
    }
}
