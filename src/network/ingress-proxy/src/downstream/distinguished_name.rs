//! Formats X.509 names as RFC 2253 specifies and nginx does.

use x509_parser::{
    asn1_rs::{Tag, ToDer},
    x509::{AttributeTypeAndValue, X509Name},
};

/// OpenSSL's short names.
const ATTRIBUTES: [(&str, &str); 14] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.42", "GN"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
];

/// The result is printable ASCII, and a value cannot pass for a further attribute.
pub fn format(name: &X509Name<'_>) -> String {
    let mut components: Vec<_> =
        name.iter().map(|component| component.iter().map(format_attribute).collect::<Vec<_>>().join("+")).collect();
    components.reverse();
    components.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let name = ATTRIBUTES.iter().find(|(known, _)| *known == oid).map_or(oid.as_str(), |(_, name)| name);

    let value = attribute.attr_value();
    let text = match attribute.as_str() {
        Ok(text) => escape(text),
        // OpenSSL writes and reads this type as Latin-1.
        Err(_) if value.tag() == Tag::T61String => {
            escape(&value.data.iter().copied().map(char::from).collect::<String>())
        }
        Err(_) => format!("#{}", hex::encode_upper(value.to_der_vec().unwrap_or_default())),
    };
    format!("{name}={text}")
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for (index, byte) in text.bytes().enumerate() {
        let is_special = match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => true,
            b'#' => index == 0,
            b' ' => index == 0 || index + 1 == text.len(),
            _ => false,
        };
        match byte {
            _ if is_special => escaped.extend(['\\', char::from(byte)]),
            b' '..=b'~' => escaped.push(char::from(byte)),
            _ => escaped.push_str(&format!("\\{byte:02X}")),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_and_control_characters_are_escaped() {
        assert_eq!(escape("#a,CN=b+c\\ é\r\n# "), r"\#a\,CN=b\+c\\ \C3\A9\0D\0A#\ ");
    }
}
