//! Expansion of `$(NAME)` references in commands, arguments and environment values.

/// Replaces each `$(NAME)` that `lookup` resolves and leaves the others unchanged. `$$` is an escaped `$`.
///
/// The result can be far larger than the input, so the caller must have checked [`expanded_len`].
pub fn expand<'a>(input: &str, lookup: impl Fn(&str) -> Option<&'a str>) -> String {
    let mut output = String::with_capacity(input.len());
    visit_parts(input, lookup, |part| output.push_str(part));
    output
}

/// Returns the length of the result of [`expand`] without building it.
pub fn expanded_len<'a>(input: &str, lookup: impl Fn(&str) -> Option<&'a str>) -> usize {
    let mut length = 0;
    visit_parts(input, lookup, |part| length += part.len());
    length
}

fn visit_parts<'a>(input: &str, lookup: impl Fn(&str) -> Option<&'a str>, mut visit: impl FnMut(&str)) {
    // No reference starts after the last closing parenthesis, so that part is never searched for one.
    let unclosed_len = input.len() - input.rfind(')').unwrap_or_default();
    let mut rest = input;
    while let Some(dollar) = rest.find('$') {
        visit(&rest[..dollar]);
        rest = &rest[dollar..];

        let reference = rest.strip_prefix("$(").filter(|_| rest.len() > unclosed_len);
        rest = if let Some((name, after)) = reference.and_then(|reference| reference.split_once(')')) {
            visit(lookup(name).unwrap_or(&rest[..rest.len() - after.len()]));
            after
        } else {
            visit("$");
            rest.strip_prefix("$$").unwrap_or(&rest[1..])
        };
    }
    visit(rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expansion_matches_kubernetes() {
        let lookup = |name: &str| match name {
            "A" => Some("alpha"),
            "EMPTY" => Some(""),
            _ => None,
        };

        for (input, expected) in [
            ("$(A)", "alpha"),
            ("x-$(A)-$(A)", "x-alpha-alpha"),
            ("$(EMPTY)", ""),
            ("$(NONE)", "$(NONE)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$alpha"),
            ("$A $", "$A $"),
            ("$(A", "$(A"),
            ("$(A)$($$", "alpha$($"),
            ("()", "()"),
            ("größe $(A)", "größe alpha"),
        ] {
            assert_eq!(expand(input, lookup), expected, "{input}");
            assert_eq!(expanded_len(input, lookup), expected.len(), "{input}");
        }
    }
}
