//! Resource quantities (`500m`, `1Gi`), with the same parsing, comparison, arithmetic and formatting as Go's
//! `resource.Quantity`.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    str::FromStr,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

/// The number of decimal digits that always fit in an `i128`.
const MAX_DIGITS: usize = 38;
/// The largest power of ten that fits in an `i128`.
const MAX_SHIFT: i32 = 38;
/// The smallest scale. Finer values are rounded up to 1e-9.
const NANO: i32 = -9;
/// The most digits that Go's `int64` fast path parses.
const MAX_FAST_DIGITS: i64 = 18;
/// The largest accepted exponent. Beyond it a quantity would be effectively infinite or zero.
const MAX_EXPONENT: i32 = 10_000;

/// The notation in which a quantity is formatted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Format {
    /// `12e6`
    DecimalExponent,
    /// `12Mi`
    BinarySi,
    /// `12M`
    #[default]
    DecimalSi,
}

/// The reason that a string is not a valid quantity. The messages match Go's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The string does not match the quantity grammar.
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    /// The numeric part is missing or too long.
    #[error("unable to parse numeric part of quantity")]
    Numeric,
    /// The suffix is unknown.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// A fixed-point quantity, `mantissa × 10^scale`. Comparison and hashing ignore the format.
#[derive(Debug, Clone, Default)]
pub struct Quantity {
    mantissa: i128,
    scale: i32,
    format: Format,
    /// The original string, in the cases where Go caches it instead of reformatting.
    text: Option<Box<str>>,
}

impl Quantity {
    /// Returns zero, in decimal SI format.
    pub fn zero() -> Self {
        Self::default()
    }

    /// Creates a quantity of `value` units.
    pub fn from_i64(value: i64, format: Format) -> Self {
        Self { mantissa: i128::from(value), scale: 0, format, text: None }
    }

    /// Creates a quantity of `value` thousandths of a unit.
    pub fn from_millis(value: i64, format: Format) -> Self {
        Self { mantissa: i128::from(value), scale: -3, format, text: None }
    }

    /// Parses a JSON string or number. `null` is zero.
    ///
    /// # Errors
    /// Fails if the value is not a valid quantity.
    pub fn from_json(value: &Value) -> Result<Self, ParseError> {
        match value {
            Value::Null => Ok(Self::default()),
            Value::String(text) => text.trim().parse(),
            other => other.to_string().parse(),
        }
    }

    /// Returns the notation used for formatting.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Returns -1, 0 or 1.
    pub fn sign(&self) -> i32 {
        match self.mantissa.cmp(&0) {
            Ordering::Less => -1,
            Ordering::Equal => 0,
            Ordering::Greater => 1,
        }
    }

    /// Returns whether the value is zero, in any format.
    pub fn is_zero(&self) -> bool {
        self.mantissa == 0
    }

    /// Returns the value in whole units, rounded away from zero. Saturates on overflow.
    pub fn value(&self) -> i64 {
        self.scaled_value(0)
    }

    /// Returns the value in thousandths, rounded away from zero. Saturates on overflow.
    pub fn milli_value(&self) -> i64 {
        self.scaled_value(-3)
    }

    /// Returns the value in units of `10^scale`, rounded away from zero. Saturates on overflow.
    pub fn scaled_value(&self, scale: i32) -> i64 {
        let (value, _) = self.at_scale(scale);
        i64::try_from(value).unwrap_or(if value < 0 { i64::MIN } else { i64::MAX })
    }

    /// Returns the value if it is an integer that fits an `i64`.
    pub fn as_i64(&self) -> Option<i64> {
        let (value, exact) = self.at_scale(0);
        if exact { i64::try_from(value).ok() } else { None }
    }

    /// Returns the value as a float, possibly losing precision.
    pub fn as_f64(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "the result is documented as approximate")]
        let mantissa = self.mantissa as f64;
        if self.is_zero() { 0.0 } else { mantissa * 10f64.powi(self.scale) }
    }

    /// Rounds away from zero to a multiple of `10^scale`. Returns whether the value was already exact.
    pub fn round_up(&mut self, scale: i32) -> bool {
        if self.scale >= scale {
            return true;
        }
        let (value, exact) = self.at_scale(scale);
        self.text = None;
        self.mantissa = value;
        self.scale = scale;
        exact
    }

    /// Adds `other`. If `self` is zero, it adopts the format of `other`.
    pub fn add(&mut self, other: &Self) {
        self.text = None;
        if self.is_zero() {
            self.format = other.format;
        }
        self.combine(other, i128::checked_add);
    }

    /// Subtracts `other`. If `self` is zero, it adopts the format of `other`.
    pub fn sub(&mut self, other: &Self) {
        self.text = None;
        if self.is_zero() {
            self.format = other.format;
        }
        self.combine(other, i128::checked_sub);
    }

    /// Multiplies by an integer. Saturates on overflow.
    pub fn mul(&mut self, factor: i64) {
        self.text = None;
        self.mantissa = self.mantissa.saturating_mul(i128::from(factor));
    }

    /// Formats the value in canonical form. Unlike `Display`, this never returns the original string.
    pub fn canonical(&self) -> String {
        if self.is_zero() {
            return "0".into();
        }

        let mut format = self.format;
        if format == Format::BinarySi {
            let small = self.cmp_i64(-1024) == Ordering::Greater && self.cmp_i64(1024) == Ordering::Less;
            let (integer, exact) = self.at_scale(0);
            if small || !exact {
                format = Format::DecimalSi;
            } else {
                return binary(integer);
            }
        }
        self.decimal(format)
    }

    fn decimal(&self, format: Format) -> String {
        let mut mantissa = self.mantissa;
        let mut exponent = self.scale;
        while mantissa % 10 == 0 {
            mantissa /= 10;
            exponent += 1;
        }

        let excess = exponent.rem_euclid(3);
        // Align the exponent to a multiple of three. If the wider mantissa would overflow, keep the exponent as it is.
        if let Some(wider) = mantissa.checked_mul(10i128.pow(excess.unsigned_abs())) {
            mantissa = wider;
            exponent -= excess;
        }

        if exponent == 0 {
            return mantissa.to_string();
        }

        let suffix = match (format, exponent) {
            (Format::DecimalSi, -9) => "n",
            (Format::DecimalSi, -6) => "u",
            (Format::DecimalSi, -3) => "m",
            (Format::DecimalSi, 3) => "k",
            (Format::DecimalSi, 6) => "M",
            (Format::DecimalSi, 9) => "G",
            (Format::DecimalSi, 12) => "T",
            (Format::DecimalSi, 15) => "P",
            (Format::DecimalSi, 18) => "E",
            _ => return format!("{mantissa}e{exponent}"),
        };
        format!("{mantissa}{suffix}")
    }

    fn cmp_i64(&self, value: i64) -> Ordering {
        self.cmp(&Self::from_i64(value, Format::DecimalSi))
    }

    /// Returns the mantissa at another scale, rounded away from zero, and whether it is exact. Saturates on overflow.
    fn at_scale(&self, scale: i32) -> (i128, bool) {
        if self.scale >= scale {
            let shift = self.scale.saturating_sub(scale).unsigned_abs();
            let limit = if self.mantissa < 0 { i128::MIN } else { i128::MAX };
            return match shifted(self.mantissa, shift) {
                Some(value) => (value, true),
                None => (limit, false),
            };
        }

        let shift = scale.saturating_sub(self.scale).unsigned_abs();
        let Some(divisor) = 10i128.checked_pow(shift) else {
            return (self.mantissa.signum(), self.mantissa == 0);
        };
        let quotient = self.mantissa / divisor;
        let rest = self.mantissa % divisor;
        (if rest == 0 { quotient } else { quotient + rest.signum() }, rest == 0)
    }

    fn combine(&mut self, other: &Self, operation: fn(i128, i128) -> Option<i128>) {
        if other.is_zero() {
            return;
        }
        if self.is_zero() {
            self.scale = other.scale;
        }

        // If the result has too many digits, the smaller operand loses its last ones.
        let coarsest = self.scale.max(other.scale);
        let finest = self.scale.min(other.scale).max(coarsest - MAX_SHIFT);
        for scale in finest..=coarsest + 1 {
            let at_scale = |quantity: &Self| match quantity.at_scale(scale) {
                (_, false) if quantity.scale >= scale => None,
                (mantissa, _) => Some(mantissa),
            };
            if let Some(result) = at_scale(self).zip(at_scale(other)).and_then(|(left, right)| operation(left, right)) {
                self.mantissa = result;
                self.scale = scale;
                return;
            }
        }
    }
}

fn shifted(mantissa: i128, digits: u32) -> Option<i128> {
    if mantissa == 0 {
        return Some(0);
    }
    mantissa.checked_mul(10i128.checked_pow(digits)?)
}

fn binary(mut value: i128) -> String {
    const SUFFIXES: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    let mut suffix = 0;
    while value % 1024 == 0 && suffix + 1 < SUFFIXES.len() {
        value /= 1024;
        suffix += 1;
    }
    format!("{value}{}", SUFFIXES[suffix])
}

/// The lexical parts of a quantity: sign, integer digits, fraction digits and suffix.
struct Parts<'a> {
    positive: bool,
    integer: &'a str,
    fraction: &'a str,
    suffix: &'a str,
}

fn split(text: &str) -> Result<Parts<'_>, ParseError> {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let (positive, rest) = match text.as_bytes().first() {
        Some(b'-') => (false, &text[1..]),
        Some(b'+') => (true, &text[1..]),
        _ => (true, text),
    };
    let rest = rest.trim_start_matches('0');
    let (integer, rest) = rest.split_at(digits(rest));
    let (fraction, suffix) = match rest.strip_prefix('.') {
        None => ("", rest),
        Some(rest) => rest.split_at(digits(rest)),
    };
    let letters = suffix.bytes().take_while(|byte| b"eEinumkKMGTP".contains(byte)).count();
    let exponent = &suffix[letters..];
    let exponent = exponent.strip_prefix(['-', '+']).unwrap_or(exponent);
    if digits(exponent) != exponent.len() {
        return Err(ParseError::Format);
    }
    Ok(Parts { positive, integer: if integer.is_empty() { "0" } else { integer }, fraction, suffix })
}

enum Base {
    Ten(i32),
    Two(u32),
}

fn parse_suffix(suffix: &str) -> Result<(Base, Format), ParseError> {
    let decimal = |exponent| Ok((Base::Ten(exponent), Format::DecimalSi));
    let binary = |exponent| Ok((Base::Two(exponent), Format::BinarySi));
    match suffix {
        "n" => decimal(-9),
        "u" => decimal(-6),
        "m" => decimal(-3),
        "" => decimal(0),
        "k" => decimal(3),
        "M" => decimal(6),
        "G" => decimal(9),
        "T" => decimal(12),
        "P" => decimal(15),
        "E" => decimal(18),
        "Ki" => binary(10),
        "Mi" => binary(20),
        "Gi" => binary(30),
        "Ti" => binary(40),
        "Pi" => binary(50),
        "Ei" => binary(60),
        other => {
            let exponent = other.strip_prefix(['e', 'E']).and_then(|digits| digits.parse::<i32>().ok());
            let exponent = exponent
                .filter(|exponent| (-MAX_EXPONENT..=MAX_EXPONENT).contains(exponent))
                .ok_or(ParseError::Suffix)?;
            Ok((Base::Ten(exponent), Format::DecimalExponent))
        }
    }
}

impl FromStr for Quantity {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            return Err(ParseError::Format);
        }
        if text == "0" {
            return Ok(Self { text: Some(text.into()), ..Self::default() });
        }

        let parts = split(text)?;
        let (base, mut format) = parse_suffix(parts.suffix)?;
        if !text.bytes().any(|byte| byte.is_ascii_digit()) {
            return Err(ParseError::Numeric);
        }

        let digits = format!("{}{}", parts.integer, parts.fraction);
        let fraction = i32::try_from(parts.fraction.len()).map_err(|_| ParseError::Numeric)?;
        let is_canonical = is_canonical_input(&parts, &base, &digits, fraction);
        let (mut mantissa, dropped_digits) = parse_mantissa(&digits);
        let mut scale = dropped_digits - fraction;
        match base {
            Base::Ten(exponent) => scale += exponent,
            Base::Two(exponent) => {
                // Drop low digits (rounding up) until the shift cannot overflow. The dropped digits are below 1e-9.
                let limit = i128::MAX >> exponent;
                while mantissa > limit {
                    mantissa = mantissa / 10 + i128::from(mantissa % 10 != 0);
                    scale += 1;
                }
                mantissa <<= exponent;
            }
        }

        let mut quantity = Self { mantissa, scale, format, text: None };
        if quantity.scale < NANO {
            quantity.round_up(NANO);
        }

        if format == Format::BinarySi {
            if quantity.cmp_i64(i64::MAX) == Ordering::Greater {
                quantity = Self::from_i64(i64::MAX, format);
            }
            if !quantity.is_zero() && quantity.cmp_i64(1) == Ordering::Less {
                format = Format::DecimalSi;
            }
        }

        // The canonical form must parse too.
        let log = quantity.mantissa.checked_ilog10().map(|log| quantity.scale.saturating_add_unsigned(log));
        if log.is_some_and(|log| log > MAX_EXPONENT) {
            return Err(ParseError::Numeric);
        }

        quantity.format = format;
        if !parts.positive {
            quantity.mantissa = -quantity.mantissa;
        }
        quantity.text = is_canonical.then(|| text.into());
        Ok(quantity)
    }
}

/// Returns whether Go considers the input canonical and caches it as the string form.
fn is_canonical_input(parts: &Parts<'_>, base: &Base, digits: &str, fraction: i32) -> bool {
    let length = i64::try_from(digits.len()).unwrap_or(i64::MAX);
    match base {
        Base::Ten(exponent) => {
            let scale = exponent - fraction;
            MAX_FAST_DIGITS >= length
                && scale >= NANO
                && scale % 3 == 0
                && !digits.ends_with("000")
                && !digits.starts_with('0')
        }
        Base::Two(exponent) => {
            let precision =
                15 - i64::try_from(parts.integer.len()).unwrap_or(i64::MAX) - i64::from(exponent * 3 / 10) - 1;
            let odd = parts.integer.parse::<i64>().is_ok_and(|value| value & 7 != 0);
            parts.fraction.is_empty() && precision >= 0 && odd
        }
    }
}

/// Parses digits into a mantissa and a power of ten. Digits beyond the 38th are rounded up.
fn parse_mantissa(digits: &str) -> (i128, i32) {
    let digits = digits.trim_start_matches('0');
    let used = digits.len().min(MAX_DIGITS);
    let (head, tail) = digits.split_at(used);
    let mut value = head.bytes().fold(0i128, |sum, digit| sum * 10 + i128::from(digit - b'0'));
    if tail.bytes().any(|digit| digit != b'0') {
        value += 1;
    }
    (value, i32::try_from(tail.len()).unwrap_or(i32::MAX / 2))
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => f.write_str(text),
            None => f.write_str(&self.canonical()),
        }
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        let signs = self.sign().cmp(&other.sign());
        if signs != Ordering::Equal || self.is_zero() {
            return signs;
        }

        let scale = self.scale.min(other.scale);
        let left = shifted(self.mantissa, self.scale.abs_diff(scale));
        let right = shifted(other.mantissa, other.scale.abs_diff(scale));
        match (left, right) {
            (Some(left), Some(right)) => left.cmp(&right),
            // Only one side was shifted. If it overflowed, it has the larger magnitude.
            (None, _) => self.sign().cmp(&0),
            (_, None) => 0.cmp(&self.sign()),
        }
    }
}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Quantity {}

impl Hash for Quantity {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut mantissa = self.mantissa;
        let mut scale = self.scale;
        while mantissa != 0 && mantissa % 10 == 0 {
            mantissa /= 10;
            scale += 1;
        }
        mantissa.hash(state);
        if mantissa != 0 {
            scale.hash(state);
        }
    }
}

impl Serialize for Quantity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_json(&Value::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn q(text: &str) -> Quantity {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn extreme_exponents_are_rejected() {
        assert_eq!("1e-2147483648".parse::<Quantity>(), Err(ParseError::Suffix));
        assert_eq!("1000e10000".parse::<Quantity>(), Err(ParseError::Numeric));
        assert_eq!("0e9999".parse::<Quantity>().map(|zero| zero.as_f64()), Ok(0.0));
    }

    #[test]
    fn sum_of_distant_magnitudes_keeps_the_larger_one() {
        let parse = |text: &str| text.parse::<Quantity>().unwrap();
        let mut sum = parse("1e100");
        sum.add(&parse("1n"));
        assert!(parse("1e100") < sum && sum < parse("1.000001e100"), "{sum}");
    }

    #[test]
    fn canonical_forms_match_go() {
        let cases = [
            ("0", "0"),
            ("0Ki", "0"),
            ("1024Mi", "1Gi"),
            ("1000m", "1"),
            ("0.5", "500m"),
            ("1.5Gi", "1536Mi"),
            ("0.5Ki", "512"),
            ("100", "100"),
            ("1000", "1k"),
            ("1e3", "1e3"),
            ("1000e0", "1e3"),
            ("1.50", "1500m"),
            ("0.0000000001", "1n"),
            ("512Mi", "512Mi"),
            ("1023", "1023"),
            ("1025", "1025"),
            ("1048576Ki", "1Gi"),
            ("-1024Mi", "-1Gi"),
            ("16Ei", "9223372036854775807"),
            ("0.1Ki", "102400m"),
            (".5", "500m"),
            ("5.", "5"),
            ("3M", "3M"),
            ("12E", "12E"),
        ];
        for (text, canonical) in cases {
            assert_eq!(q(text).canonical(), canonical, "of {text}");
        }
    }

    #[test]
    fn input_that_go_considers_canonical_is_preserved() {
        for text in ["+1", "1.500", "1e3", "1001Ki", "100m"] {
            assert_eq!(q(text).to_string(), text);
        }
        for (text, written) in [("1024Ki", "1Mi"), ("1.5", "1500m"), ("1000m", "1")] {
            assert_eq!(q(text).to_string(), written);
        }
    }

    #[test]
    fn invalid_quantities_return_go_errors() {
        for text in ["", "lots", "1 Gi", "1Gi ", "1.2.3", "true"] {
            assert_eq!(text.parse::<Quantity>().expect_err(text), ParseError::Format, "{text}");
        }
        assert_eq!("1GiB".parse::<Quantity>().expect_err("unknown suffix"), ParseError::Format);
        assert_eq!("1mm".parse::<Quantity>().expect_err("unknown suffix"), ParseError::Suffix);
    }

    #[test]
    fn json_numbers_and_null_parse() {
        assert_eq!(Quantity::from_json(&serde_json::json!(2)).expect("a number").to_string(), "2");
        assert_eq!(Quantity::from_json(&Value::Null).expect("null is zero").to_string(), "0");
        assert_eq!(Quantity::from_json(&serde_json::json!(1.5)).expect("a number").to_string(), "1500m");
    }

    #[test]
    fn values_round_away_from_zero() {
        assert_eq!(q("1100m").value(), 2);
        assert_eq!(q("-1100m").value(), -2);
        assert_eq!(q("1.0005").milli_value(), 1001);
        assert_eq!(q("1e30").value(), i64::MAX);
    }

    #[test]
    fn sum_keeps_format_of_first_nonzero_operand() {
        let mut sum = q("1Gi");
        sum.add(&q("1M"));
        assert_eq!(sum.to_string(), "1074741824");
        let mut sum = Quantity::zero();
        sum.add(&q("1Gi"));
        sum.add(&q("1Gi"));
        assert_eq!(sum.to_string(), "2Gi");
        let mut rest = q("1");
        rest.sub(&q("1500m"));
        assert_eq!(rest.to_string(), "-500m");
    }

    #[test]
    fn quantities_of_very_different_scale_compare() {
        assert!(q("1e100") > q("1n"));
        assert!(q("-1e100") < q("1n"));
        assert_eq!(q("1Gi"), q("1073741824"));
        assert!(q("1") < q("1.000000001"));
    }

    proptest! {
        #[test]
        fn canonical_form_round_trips(value in any::<i64>(), suffix in "(n|u|m||k|M|G|Ki|Mi)") {
            let quantity = q(&format!("{value}{suffix}"));
            let again = q(&quantity.canonical());
            prop_assert_eq!(&again, &quantity);
            prop_assert_eq!(again.canonical(), quantity.canonical());
        }

        #[test]
        fn subtraction_undoes_addition(left in -1_000_000_000_000i64..1_000_000_000_000, right in -1_000_000_000i64..1_000_000_000, suffix in "(m||Ki|Gi)") {
            let left = q(&left.to_string());
            let right = q(&format!("{right}{suffix}"));
            let mut sum = left.clone();
            sum.add(&right);
            sum.sub(&right);
            prop_assert_eq!(sum, left);
        }

        #[test]
        fn ordering_matches_integers(left in any::<i32>(), right in any::<i32>()) {
            let a = q(&format!("{left}m"));
            let b = q(&format!("{right}m"));
            prop_assert_eq!(a.cmp(&b), left.cmp(&right));
        }

        #[test]
        fn arbitrary_input_never_panics(text in "[-+]?[0-9.]{0,60}[eEinumkKMGTP]{0,2}[-+]?[0-9]{0,12}") {
            if let Ok(quantity) = text.parse::<Quantity>() {
                let _ = (quantity.canonical(), quantity.value(), quantity.milli_value(), quantity.cmp(&Quantity::from_i64(1, Format::DecimalSi)));
            }
        }
    }
}
