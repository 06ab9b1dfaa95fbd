use serde_json::{Value, json};

use super::{check_aliases, from_slice, from_str, go_message, to_string, without_value};

fn read(text: &str) -> Value {
    from_str(text).unwrap_or_else(|error| panic!("{text:?}: {error}"))
}

#[test]
fn plain_scalars_follow_yaml_1_2() {
    for text in ["yes", "off", "0644", "1_000", "0X1F", "1e400", "2001-12-14", "12:30:45"] {
        assert_eq!(read(text), text);
    }
    assert_eq!(
        read("[0o644, 1e3, 1.10, ~, True, !!str 1, 18446744073709551615]"),
        json!([420, 1000.0, 1.1, null, true, "1", u64::MAX])
    );
}

#[test]
fn keys_are_read_as_written() {
    assert_eq!(read("{1.50: a, ~: b, <<: {c: d}}"), json!({"1.50": "a", "~": "b", "<<": {"c": "d"}}));
}

#[test]
fn syntax_is_as_lenient_as_libyaml() {
    for (text, expected) in [
        ("a: [sh, -c, -]", json!({"a": ["sh", "-c", "-"]})),
        ("a: {\n\t\"b\": 1\n}", json!({"a": {"b": 1}})),
        ("a: \"b\"# comment", json!({"a": "b"})),
        ("a: &a b\n*a: c", json!({"a": "b", "b": "c"})),
        ("# comment", Value::Null),
    ] {
        assert_eq!(read(text), expected, "{text:?}");
    }
}

#[test]
fn block_scalar_ends_with_a_newline_only_if_the_text_does() {
    assert_eq!(read("password: |\n  a")["password"], "a");
    assert_eq!(read("password: |\r\n  a\r\n")["password"], "a\n");
}

#[test]
fn deep_nesting_is_rejected() {
    let error = from_str::<Value>(&format!("{}{}", "[".repeat(1000), "]".repeat(1000))).unwrap_err();
    assert!(error.to_string().contains("recursion limit exceeded"), "{error}");
}

#[test]
fn output_keeps_key_order_and_string_types() {
    let text = "b: '1.10'\na:\n- 'true'\n- '0644'\n- ''\n- |\n  c\n";
    assert_eq!(to_string(&from_str::<super::Value>(text).unwrap()).unwrap(), text);
}

#[test]
fn output_quotes_booleans_and_numbers_of_yaml_1_1() {
    for text in ["yes", "on", "n", "OFF", "1_000", "0777", "0X1F", "0O17", "0b1_1", "-_1", "1_0.5", ".5_0", "1e_3"] {
        assert_eq!(to_string(&json!({text: [text]})).unwrap(), format!("'{text}':\n- '{text}'\n"));
    }
}

#[test]
fn output_leaves_other_strings_plain() {
    for text in ["yEs", "none", "_1", "10Mi", "10.0.0.1", "0x", "0xé", "-inf", "--port"] {
        assert_eq!(to_string(text).unwrap(), format!("{text}\n"));
    }
}

#[test]
fn output_keeps_strings_that_contain_the_quoting_prefix() {
    let value = json!(["@\u{e000}1yes", "\u{e000}0", "a\n'@\u{e000}1'\n", "\t\u{e000}"]);
    assert_eq!(read(&to_string(&value).unwrap()), value);
}

#[test]
fn byte_order_mark_is_skipped() {
    for text in ["\u{feff}a: 1\nb: 2", "\u{feff}---\na: 1\nb: 2"] {
        assert_eq!(read(text), json!({"a": 1, "b": 2}));
        assert_eq!(from_slice::<Value>(text.as_bytes()).unwrap(), read(text));
    }
}

#[test]
fn parsing_limits_the_expansion_of_aliases() {
    let document = |aliases: usize| format!("[&a {}, {}]", "x".repeat(100_000), "*a,".repeat(aliases));
    assert_eq!(from_str::<Vec<String>>(&document(10)).unwrap().len(), 11);

    let error = from_str::<Vec<String>>(&document(100)).map(drop).unwrap_err();
    assert_eq!(go_message(&error), "yaml: document contains excessive aliasing");
}

#[test]
fn aliases_count_with_their_expanded_size() {
    for anchored in ["{b: TEXT}", "{TEXT: b}", "!tag [TEXT]"] {
        let text = format!("a: &a {}\nc: [*a, *a]", anchored.replace("TEXT", &"x".repeat(100)));
        assert!(check_aliases(&text, 500).is_ok(), "{anchored}");

        let error = check_aliases(&text, 300).unwrap_err();
        assert!(error.location().is_some(), "{error}");
        assert_eq!(go_message(&error), "yaml: document contains excessive aliasing");
    }
}

#[test]
fn document_without_aliases_has_no_limit() {
    assert!(check_aliases("rule: a && b * c", 0).is_ok());
}

#[test]
fn syntax_errors_are_formatted_as_in_go() {
    for (text, expected) in [
        ("a: [b\n", "yaml: line 1: did not find expected ',' or ']'"),
        ("a:\n\tb: 1", "yaml: line 2: found character that cannot start any token"),
        ("a: b: c", "yaml: mapping values are not allowed in this context"),
    ] {
        assert_eq!(go_message(&from_str::<Value>(text).unwrap_err()), expected);
    }
}

#[test]
fn error_without_its_value_keeps_the_path_and_position() {
    let error = from_str::<Vec<u8>>("- 1\n- secret").unwrap_err();
    assert_eq!(without_value(&error), ".[1]: expected u8 at line 2 column 3");
}

#[test]
fn fragments_concatenate_to_one_document() {
    let items = ["ends with\n\n", "...\n", "last"];
    let text: String = items.iter().map(|item| crate::to_fragment(&[item]).unwrap()).collect();
    assert_eq!(crate::from_str::<Vec<String>>(&text).unwrap(), items);
}
