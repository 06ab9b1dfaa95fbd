//! Defaulting and validation for PriorityLevelConfiguration.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::{Value, json};

use super::check_status;
use crate::{
    checks,
    json::{default, default_int, field, has, int, text, with_field},
    kind::Kind,
    metadata,
};

const QUEUES_MAX: i64 = 10_000_000;
/// Maximum bits of hash entropy that shuffle sharding may need.
const ENTROPY_MAX: f64 = 60.0;

pub(crate) struct PriorityLevelConfiguration;

impl Kind for PriorityLevelConfiguration {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            if text(spec, "type") == "Exempt" {
                default(spec, "exempt", json!({}));
            }
            with_field(spec, "exempt", |exempt| {
                default(exempt, "nominalConcurrencyShares", 0);
                default(exempt, "lendablePercent", 0);
            });

            with_field(spec, "limited", |limited| {
                default(limited, "nominalConcurrencyShares", 30);
                default(limited, "lendablePercent", 0);
                with_field(limited, "limitResponse", |response| {
                    with_field(response, "queuing", |queuing| {
                        default_int(queuing, "queues", 64);
                        default_int(queuing, "handSize", 8);
                        default_int(queuing, "queueLengthLimit", 50);
                    });
                });
            });
        });
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        if subresource.is_none() {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            check_status(new, errors);
        } else {
            validate(new, errors);
        }
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let (path, spec) = (Path::new("spec"), field(object, "spec"));
    let kind = text(spec, "type");
    match kind {
        "Exempt" => {
            if has(spec, "limited") {
                errors.push(FieldError::forbidden(&path.child("limited"), "must be nil if the type is Exempt"));
            }
            let (path, exempt) = (path.child("exempt"), field(spec, "exempt"));
            if exempt.is_null() {
                errors.push(FieldError::required(&path, "must not be empty when type is Exempt"));
            }
            check_shares(exempt, &path, errors);
            check_lendable(exempt, &path, errors);
        }
        "Limited" => {
            if has(spec, "exempt") {
                errors.push(FieldError::forbidden(&path.child("exempt"), "must be nil if the type is Limited"));
            }
            if has(spec, "limited") {
                check_limited(field(spec, "limited"), &path.child("limited"), errors);
            } else {
                let detail = "must not be empty when type is Limited";
                errors.push(FieldError::required(&path.child("limited"), detail));
            }
        }
        other => checks::one_of(errors, &path.child("type"), other, &["Exempt", "Limited"]),
    }

    super::mandatory::check("PriorityLevelConfiguration", object, errors);
    check_status(object, errors);
}

fn check_shares(level: &Value, path: &Path, errors: &mut ErrorList) {
    if let Some(shares) = int(level, "nominalConcurrencyShares").filter(|shares| *shares < 0) {
        let detail = "must be a non-negative integer";
        errors.push(FieldError::invalid(&path.child("nominalConcurrencyShares"), shares, detail));
    }
}

fn check_lendable(level: &Value, path: &Path, errors: &mut ErrorList) {
    if let Some(percent) = int(level, "lendablePercent").filter(|percent| !(0..=100).contains(percent)) {
        let detail = "must be between 0 and 100, inclusive";
        errors.push(FieldError::invalid(&path.child("lendablePercent"), percent, detail));
    }
}

fn check_limited(limited: &Value, path: &Path, errors: &mut ErrorList) {
    check_shares(limited, path, errors);
    let (field_path, response) = (path.child("limitResponse"), field(limited, "limitResponse"));
    let queuing_path = field_path.child("queuing");
    match text(response, "type") {
        "Reject" if has(response, "queuing") => {
            let detail = "must be nil if limited.limitResponse.type is not Limited";
            errors.push(FieldError::forbidden(&queuing_path, detail));
        }
        "Reject" => {}
        "Queue" if has(response, "queuing") => check_queuing(field(response, "queuing"), &queuing_path, errors),
        "Queue" => {
            let detail = "must not be empty if limited.limitResponse.type is Limited";
            errors.push(FieldError::required(&queuing_path, detail));
        }
        other => checks::one_of(errors, &field_path.child("type"), other, &["Queue", "Reject"]),
    }

    check_lendable(limited, path, errors);
    if let Some(percent) = int(limited, "borrowingLimitPercent").filter(|percent| *percent < 0) {
        let detail = "if specified, must be at least 0";
        errors.push(FieldError::invalid(&path.child("borrowingLimitPercent"), percent, detail));
    }
}

fn check_queuing(queuing: &Value, path: &Path, errors: &mut ErrorList) {
    let number = |name: &str| int(queuing, name).unwrap_or_default();
    let mut reject = |name: &str, detail: String| {
        errors.push(FieldError::invalid(&path.child(name), number(name), detail));
    };
    if number("queueLengthLimit") <= 0 {
        reject("queueLengthLimit", "must be positive".into());
    }

    let (queues, hand) = (number("queues"), number("handSize"));
    if queues <= 0 {
        reject("queues", "must be positive".into());
    } else if queues > QUEUES_MAX {
        reject("queues", format!("must not be greater than {QUEUES_MAX}"));
    }

    if hand <= 0 {
        reject("handSize", "must be positive".into());
    } else if hand > queues {
        reject("handSize", format!("should not be greater than queues ({queues})"));
    } else if entropy(queues, hand) > ENTROPY_MAX {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {ENTROPY_MAX}"
        );
        reject("handSize", detail);
    }
}

/// Returns the bits of entropy needed to deal `hand` out of `queues` queues.
fn entropy(queues: i64, hand: i64) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "there are at most ten million queues")]
    let bits = |left: i64| (left as f64).log2();
    // A hand of more than 64 exceeds the limit anyway.
    (0..hand.min(64)).map(|dealt| bits(queues - dealt)).sum::<f64>().ceil()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_level_is_limited_or_exempt() {
        let errors_for = |spec: Value| {
            let mut object = json!({"metadata": {"name": "p"}, "spec": spec});
            crate::set_defaults("flowcontrol.apiserver.k8s.io", "v1", "PriorityLevelConfiguration", &mut object);
            let errors = crate::validate_create("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration", &object);
            errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect::<Vec<_>>()
        };
        assert!(errors_for(json!({"type": "Exempt"})).is_empty());
        assert!(
            errors_for(json!({"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}))
                .is_empty()
        );
        assert_eq!(errors_for(json!({"type": "Limited"})), ["spec.limited: Required value"]);

        let queuing = json!({"queues": 2, "handSize": 3});
        assert_eq!(
            errors_for(json!({"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": queuing}}})),
            ["spec.limited.limitResponse.queuing.handSize: Invalid value"]
        );
        assert!(entropy(QUEUES_MAX, 3) > ENTROPY_MAX && entropy(64, 8) < ENTROPY_MAX);
    }
}
