//! Short expressions that would otherwise exhaust the stack, memory or CPU.

use super::*;

#[track_caller]
fn assert_too_complex(text: &str) {
    assert_eq!(run(text), Err("ERROR: <input>:-1:0: expression is too complex".to_owned()));
}

#[track_caller]
fn assert_too_costly(text: &str) {
    assert_eq!(run(text), Err(EvalError::CostExceeded.to_string()));
}

#[test]
fn chains_inside_parentheses_count_towards_the_height() {
    for link in [".a", "+x"] {
        assert_too_complex(&format!("{}d{}", "(".repeat(100), format!("{})", link.repeat(100)).repeat(100)));
    }
}

#[test]
fn chained_opt_map_is_bounded() {
    assert_eq!(run(&format!("optional.of(0){}.value()", ".optMap(i, i + 1)".repeat(6))), Ok(json!(6)));
    assert_too_complex(&format!("optional.of(0){}", ".optMap(i, i)".repeat(60)));
}

#[test]
fn inferred_types_are_bounded() {
    assert_too_complex(&format!("[1]{}", ".map(i, {i: i})".repeat(60)));
    assert_too_complex(&format!("[1]{}", format!(".map(i, {}i{})", "[".repeat(100), "]".repeat(100)).repeat(100)));

    let declared: String = (0..60).map(|index| format!("[[]].all(v{index}, ")).collect();
    let bound: String = (1..60).map(|index| format!("v{} == [{{v{index}: v{index}}}] && ", index - 1)).collect();
    assert_too_complex(&format!("{declared}{bound}true{}", ")".repeat(60)));
}

#[test]
fn large_literal_patterns_are_few() {
    let patterns = |count| vec!["s.matches('^.{1,200}$')"; count].join(" && ");
    assert_eq!(run(&patterns(2)), Ok(json!(true)));
    assert_too_complex(&patterns(17));
}

#[test]
fn error_messages_are_truncated() {
    let message = run(&"#".repeat(1000)).unwrap_err();
    assert_eq!(message.matches("ERROR").count(), 100);
    assert!(message.ends_with("901 more errors were truncated"));
}

#[test]
fn values_cannot_double_repeatedly() {
    for step in ["i + i", "[i, i]", "{1: i, 2: i}", "[1, 2].map(j, i)", "[1, 2].transformMap(j, k, i)"] {
        assert_too_costly(&format!("[dyn(l)]{}.size()", format!(".map(i, dyn({step}))").repeat(60)));
    }
}

#[test]
fn values_cannot_nest_deeply() {
    for (open, close) in [("[", "]"), ("optional.of(", ")")] {
        let step = format!(".map(i, dyn({}i{}))", open.repeat(50), close.repeat(50));
        assert_too_costly(&format!("[dyn(1)]{}.size()", step.repeat(100)));
    }
}

#[test]
fn single_calls_are_rejected_before_they_run() {
    let long = format!("'{}'", "a".repeat(20_000));
    assert_too_costly(&format!("{long}.replace('a', {long})"));
    assert_too_costly(&format!("{long}.split('').join({long})"));
    assert_too_costly(&format!("{long}.replace('a', '{}').findAll('')", "a".repeat(60)));
    assert_too_costly("lists.range(500000).distinct()");
    assert_too_costly("sets.intersects(lists.range(400000), lists.range(400000))");
}

#[test]
fn computed_patterns_cost_their_compilation() {
    assert_too_costly("lists.range(30).all(i, s.matches('^.{1,200}$|' + string(i)))");
    assert_eq!(run("lists.range(30).all(i, s.matches('^.{1,200}$' + ''))"), Ok(json!(true)));
}

#[test]
fn largest_request_is_within_the_limits() {
    let numbers = Value::list(vec![Value::Int(1); 1_500_000]);
    let program = Program::compile("size([l, l]) == 2 && l == l", &environment()).unwrap();
    assert_eq!(program.run(&[("l", numbers)], PER_CALL_LIMIT).0, Ok(Value::Bool(true)));
}
