//! Converts resource quantities to the integers that CRI and the downward API need.

use apimachinery::quantity::Quantity as ParsedQuantity;
pub use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Returns `quantity` in milli-units, rounded up, or `None` if it does not parse.
pub fn milli(quantity: &Quantity) -> Option<i128> {
    quantity.0.parse::<ParsedQuantity>().ok().map(|amount| amount.milli_value().into())
}

/// Returns a limit in whole units, rounded up. Zero means no limit and yields `None`.
pub fn positive(limit: &Quantity) -> Option<u64> {
    u64::try_from(units(limit)?).ok().filter(|units| *units > 0)
}

/// Returns `quantity` in whole units, rounded up.
pub fn units(quantity: &Quantity) -> Option<i64> {
    quantity.0.parse::<ParsedQuantity>().ok().map(|amount| amount.value())
}

/// Divides `quantity` by `divisor` and rounds up, as for `resourceFieldRef`. A divisor of zero counts as one.
pub fn divided(quantity: &Quantity, divisor: Option<&Quantity>) -> Option<String> {
    let divisor = divisor.and_then(milli).filter(|divisor| *divisor > 0).unwrap_or(1_000);
    let value = milli(quantity)?;
    Some(((value + divisor - 1).div_euclid(divisor)).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn q(text: &str) -> Quantity {
        Quantity(text.to_owned())
    }

    #[test]
    fn division_rounds_up() {
        assert_eq!(divided(&q("1500m"), None).as_deref(), Some("2"));
        assert_eq!(divided(&q("1500m"), Some(&q("1m"))).as_deref(), Some("1500"));
        assert_eq!(divided(&q("100Mi"), Some(&q("1Mi"))).as_deref(), Some("100"));
        assert_eq!(divided(&q("1"), Some(&q("0"))).as_deref(), Some("1"));
    }
}
