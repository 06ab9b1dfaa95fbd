//! Plain scalars as kubectl resolves them. Its parser implements YAML 1.1, with Go's syntax for numbers.

/// Resolves the booleans that are strings in YAML 1.2, such as `yes` and `off`.
pub fn yaml_1_1_bool(plain: &str) -> Option<bool> {
    match plain {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(false),
        _ => None,
    }
}

/// Whether `plain` has the syntax of a number, such as `1_000` or `0X1F`. The range is not checked.
pub fn is_yaml_1_1_number(plain: &str) -> bool {
    if !plain.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return false;
    }

    let number = plain.replace('_', "");
    let unsigned = number.strip_prefix(['+', '-']).unwrap_or(&number);
    let has_radix = |radix: u32| unsigned[2..].chars().all(|digit| digit.is_digit(radix));
    match unsigned.as_bytes() {
        [b'0', b'b' | b'B', _, ..] => has_radix(2),
        [b'0', b'o' | b'O', _, ..] => has_radix(8),
        [b'0', b'x' | b'X', _, ..] => has_radix(16),
        [b'0'..=b'9' | b'.', ..] => unsigned.parse::<f64>().is_ok(),
        _ => false,
    }
}
