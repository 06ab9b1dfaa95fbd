//! Edge cases of the language and its libraries, with kube-apiserver's results.

use super::*;

/// Asserts that each expression has the value and type of the literal beside it.
#[track_caller]
fn assert_values(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let comparison = format!("dyn({text}) == dyn({expected}) && type(dyn({text})) == type(dyn({expected}))");
        assert_eq!(run(&comparison), Ok(json!(true)), "{text} is {:?}", run(text));
    }
}

#[track_caller]
fn assert_errors(cases: &[(&str, &str)]) {
    for (text, message) in cases {
        let error = run(text).expect_err(text);
        assert!(error.contains(message), "{text}: {error}");
    }
}

#[test]
fn literals() {
    assert_values(&[
        ("0x1F + -0x10", "15"),
        ("0xFFu", "255u"),
        ("-9223372036854775808 + 1", "-9223372036854775807"),
        (".5e1", "5.0"),
        (r"'\x41\101\u0041\U00000041'", "'AAAA'"),
        (r"size('\xff') + size(b'\xff') + size(b'ÿ')", "4"),
        (r"'''a'b'''", r#""a'b""#),
        (r"r'\n'", r"'\\n'"),
        ("[1, 2,]", "[1, 2]"),
        ("{'a': 1, 'a': 2}", "{'a': 2}"),
    ]);
    assert_errors(&[
        ("9223372036854775808", "invalid int literal"),
        ("18446744073709551616u", "invalid uint literal"),
        (r"'\ud800'", "invalid unicode code point"),
        (r"'\q'", "token recognition error"),
        ("while", "reserved identifier: while"),
    ]);
}

#[test]
fn numbers() {
    assert_values(&[
        ("-7 / 2", "-3"),
        ("-7 % 2", "-1"),
        ("1.0 / 0.0 > 1e308", "true"),
        ("0.0 / 0.0 == 0.0 / 0.0", "false"),
        ("-1 < 18446744073709551615u", "true"),
        ("int(-1.9)", "-1"),
        (
            "[string(999999.0), string(1e6), string(1e-4), string(1e-5), string(-0.0)]",
            "['999999', '1e+06', '0.0001', '1e-05', '-0']",
        ),
        ("string(double('-inf'))", "'-Inf'"),
    ]);
    assert_errors(&[
        ("-9223372036854775808 / -1", "integer overflow"),
        ("1u - 2u", "unsigned integer overflow"),
        ("int(1e19)", "integer overflow"),
        ("uint('+1')", "type conversion error"),
        ("double('1e999')", "type conversion error"),
        ("0.0 / 0.0 < 1.0", "NaN values cannot be ordered"),
        ("dyn(1) + dyn(1u)", "no such overload"),
    ]);
}

#[test]
fn selection_from_other_types() {
    assert_values(&[("has(d.n.a)", "false"), ("d.?n.a.hasValue()", "false"), ("d.spec.replicas.?a.orValue(1)", "1")]);
    assert_errors(&[
        ("d.n.a", "no such key: a"),
        ("d.spec.replicas[0]", "no such key: 0"),
        ("d.a.b.c", "unsupported index type 'string' in list"),
        ("l[dyn(0.5)]", "unsupported index value 0.5 in list"),
        ("l[-1]", "index out of bounds: -1"),
    ]);
}

#[test]
fn strings() {
    assert_values(&[
        ("'aéaéa'.lastIndexOf('é', 2)", "1"),
        ("'aéaéa'.lastIndexOf('aé', 2)", "2"),
        ("'aéaéa'.indexOf('é', 2)", "3"),
        ("'ab'.indexOf('a', 9)", "-1"),
        ("'ab'.charAt(2)", "''"),
        ("'aéb'.split('')", "['a', 'é', 'b']"),
        ("'aéb'.split('', 2)", "['a', 'éb']"),
        ("'a,b'.split(',', 0) + ''.split('') + ''.split(',')", "['']"),
        ("'ab'.replace('', '-')", "'-a-b-'"),
        ("'aaa'.replace('a', 'b', 2) + 'aaa'.replace('a', 'b', -1)", "'bbabbb'"),
        ("'É'.lowerAscii()", "'É'"),
    ]);
    assert_errors(&[("'ab'.substring(3)", "index out of range: 3"), (r"string(b'\xff')", "invalid UTF-8")]);
}

#[test]
fn format() {
    assert_values(&[
        ("'%s has %d'.format([s, x])", "'héllo has 5'"),
        ("'%s'.format([[1, 'a', {'b': 1.5, 'a': int}]])", r#"'[1, "a", {"a":int, "b":1.500000}]'"#),
        ("'%.1f %.0f %.0f'.format([-1234567.25, 100.0, 1000.0])", "'-1,234,567.2 100 1,000'"),
        ("'%.2e'.format([0.00012345])", "'1.234500×10⁻⁰⁴'"),
        ("'%x %X %o %b 100%%'.format([-255, 'é', 8, true])", "'-ff C3A9 10 1 100%'"),
    ]);
    assert_errors(&[
        ("'%d'.format([d.n])", "decimal clause can only be used on integers, was given null_type"),
        ("'%b'.format([d.n])", "only integers and bools can be formatted as binary, was given null_type"),
        ("('%d' + '%d').format([1])", "index 1 out of range"),
        ("'%s'.format([1]) + [1, 'a'][1]", "expected type 'int' but found 'string'"),
    ]);
}

#[test]
fn regular_expressions() {
    assert_values(&[
        (r"s.matches(r'^\w+$')", "false"),
        (r"matches('a-b', r'^[\w-.]+$')", "true"),
        ("['a', 'a', 'b'].map(pattern, 'a'.matches(pattern))", "[true, true, false]"),
        ("'baac'.findAll('a*')", "['', 'aa', '']"),
        ("'aa'.findAll('a', 0) + ['a'.find('b')]", "['']"),
    ]);
    assert_errors(&[("s.matches('(' + '')", "error parsing regexp"), ("s.find('(')", "error parsing regexp")]);
}

#[test]
fn lists() {
    assert_values(&[
        ("[1.5].filter(i, false).sum()", "0.0"),
        ("[1u].filter(i, false).sum()", "0u"),
        ("[duration('1s')].filter(i, false).sum()", "duration('0s')"),
        ("[1.5, 2.0].sum()", "3.5"),
        ("[dyn([dyn([1])]), dyn(2)].flatten(2)", "[1, 2]"),
        ("['bb', 'a', 'aa'].sortBy(i, size(i))", "['a', 'bb', 'aa']"),
        ("[1, 2, 1].lastIndexOf(1)", "2"),
        ("[].all(i, false) && ![].exists(i, true)", "true"),
    ]);
    assert_errors(&[
        ("[9223372036854775807, 1].sum()", "integer overflow"),
        ("[1, 2].slice(1, 3)", "list is length 2"),
        ("[1, 2].transformMapEntry(i, v, {1: v})", "key 1 already exists"),
        ("[1, 0].exists_one(i, 1 / i == 1)", "division by zero"),
        ("lists.range(50).map(i, i % 3 == 0 ? 0.0 / 0.0 : double(-i)).sort()", "NaN values cannot be ordered"),
        ("lists.range(50).map(i, i % 3 == 0 ? dyn('a') : dyn(-i)).sort()", "must have the same type"),
    ]);
}

#[test]
fn timestamps() {
    assert_values(&[
        ("string(timestamp('9999-12-31T23:59:59.999999999Z'))", "'9999-12-31T23:59:59.999999999Z'"),
        ("string(timestamp('2024-01-01T01:00:00.50-01:30') + duration('1h'))", "'2024-01-01T02:00:00.5-01:30'"),
        ("timestamp('2024-01-01T01:00:00+01:00')", "timestamp(1704067200)"),
        ("timestamp('2024-01-01T01:00:00+01:00').getHours()", "0"),
        ("timestamp('2024-07-01T00:00:00Z').getHours('Europe/Paris')", "2"),
        ("timestamp(0).getDayOfWeek('-00:30')", "3"),
        ("int(timestamp('1969-12-31T23:59:59.5Z'))", "-1"),
        ("timestamp('1969-12-31T23:59:59.25Z').getMilliseconds()", "250"),
        ("duration('-1.5s').getMilliseconds()", "-1500"),
    ]);
    assert_errors(&[
        ("timestamp('9999-12-31T23:59:59Z') + duration('1s')", "timestamp overflow"),
        ("timestamp('0001-01-01T00:00:00Z') - duration('1ns')", "timestamp overflow"),
        ("timestamp('9999-01-01T00:00:00Z') - timestamp(0)", "integer overflow"),
        ("timestamp(0).getHours('Nowhere')", "unknown time zone Nowhere"),
    ]);

    for text in [
        "2024-01-01T01:00Z",
        "20240101T010000Z",
        "2024-01-01T01:00:60Z",
        "2024-02-30T00:00:00Z",
        "2024-01-01T01:00:00+01",
    ] {
        assert_errors(&[(&format!("timestamp('{text}')"), "invalid timestamp argument")]);
    }
}

#[test]
fn is_url() {
    let is_url = |text: &str| run(&format!("isURL(r'{text}')")) == Ok(json!(true));
    for text in [
        "*",
        "/a",
        "a:b",
        "http://",
        "http://a:/",
        "http://é/",
        "http://a%c3%a9/",
        "http://[::1%25eth0]:80/",
        "http://a?q#%",
    ] {
        assert!(is_url(text), "{text}");
    }
    for text in [
        "",
        "a",
        "1a://b",
        "http://a b/",
        "http://a|b/",
        r"http://a\b",
        "http://a#f",
        "http://a/%zz",
        "http://a%41/",
        "http://u ser@a/",
        "http://u%zz@a/",
        "http://a:b/",
        "http://[::1]x/",
        "http://[::1",
        "http://[abc]/",
        "http://[1.2.3.4]/",
    ] {
        assert!(!is_url(text), "{text}");
    }
}

#[test]
fn url_parts() {
    assert_values(&[
        ("url('http://a/b#c').getEscapedPath()", "'/b'"),
        ("url('http://a/é b%2F').getEscapedPath()", "'/%C3%A9%20b/'"),
        ("url('http://a/b%2F!').getEscapedPath()", "'/b%2F!'"),
        ("url('http://a?x=1+2&y=%+1&z;=1#c').getQuery()", "{'x': ['1 2']}"),
        ("url('//a/b').getHost()", "'a'"),
        ("url('HTTP://[::1%25eth0]:80').getHostname()", "'::1%eth0'"),
        ("url('HTTP://a:80').getScheme() + url('http://a:80').getPort()", "'http80'"),
        ("url('http://u@a') == url('http://a')", "false"),
    ]);
    assert_errors(&[("url('http://a?q#%zz')", r#"invalid URL escape "%zz""#)]);
}

#[test]
fn kubernetes_types() {
    assert_values(&[
        ("sign(quantity('-1m'))", "-1"),
        ("quantity('1') == quantity('1000m')", "true"),
        (
            "[isIP('01.2.3.4'), isIP('fe80::1%eth0'), isIP('::ffff:1.2.3.4'), isCIDR('1.2.3.4/08')]",
            "[false, false, false, false]",
        ),
        ("cidr('::/0').containsIP('1.2.3.4')", "false"),
        ("semver('1.0.0+a') == semver('1.0.0+b') && semver('1.0.0-a').isLessThan(semver('1.0.0'))", "true"),
        ("format.datetime().validate('2024-01-01T00:00Z').hasValue()", "true"),
        ("format.datetime().validate('2024-01-01t00:00:00z').hasValue()", "false"),
        ("optional.ofNonZeroValue('').hasValue()", "false"),
    ]);
    assert_errors(&[("quantity('1.5').asInteger()", "cannot convert value to integer")]);
}

proptest! {
    #[test]
    fn timestamps_round_trip_as_in_jiff(seconds in -62_135_596_800_i64..253_402_200_000, nanos in 0..1_000_000_000) {
        let expected = jiff::Timestamp::new(seconds, nanos).unwrap();
        let parsed = Timestamp::parse(&expected.to_string()).unwrap();
        prop_assert_eq!((parsed.nanoseconds(), parsed.to_string()), (expected.as_nanosecond(), expected.to_string()));
    }

    #[test]
    fn string_positions_count_characters(text in "[aé😀]{0,8}", part in "[aé😀]{1,2}", from in 0_usize..9) {
        let (characters, wanted): (Vec<char>, Vec<char>) = (text.chars().collect(), part.chars().collect());
        prop_assume!(from <= characters.len());
        let starts = || (0..characters.len()).filter(|start| characters[*start..].starts_with(&wanted));
        let index = |start: Option<usize>| Ok(start.map_or(json!(-1), |start| json!(start)));

        prop_assert_eq!(run(&format!("'{text}'.indexOf('{part}', {from})")), index(starts().find(|start| *start >= from)));
        prop_assert_eq!(run(&format!("'{text}'.lastIndexOf('{part}', {from})")), index(starts().rfind(|start| *start <= from)));
    }
}
