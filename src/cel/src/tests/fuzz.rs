//! Fuzz targets for the compiler and the evaluator.

use fuzzer::{Fuzzer, Outcome};

use super::*;

/// Covers the limits of the evaluator and of literal patterns.
const MEMORY_LIMIT_MIB: usize = 512;

fn compile_and_run(text: &str) -> Outcome {
    let env = environment().extended(Extension::Devices).extended(Extension::Mutation);
    let program = Program::compile(text, &env).map_err(|error| error.to_string())?;
    program.cost(&Decl::from_schema(&json!({"type": "string"}), false, "selfType").expect("a typed schema"));

    let (result, cost) = program.run(&values(), PER_CALL_LIMIT);
    assert!(cost <= PER_CALL_LIMIT || result == Err(EvalError::CostExceeded));
    result.and_then(|value| value.to_json()).map(drop).map_err(|error| error.to_string())
}

#[test]
fn cel_source() {
    let chains =
        ["[dyn(l)].map(i, dyn([i, i + i]))", "d.?a.optMap(i, {s: i})", "s.replace('', s + s)", "Object{?a: d.?a}"];
    let seeds = TRUE_EXPRESSIONS.iter().chain(&chains);
    Fuzzer::new("cel_source", seeds).memory_limit_mib(MEMORY_LIMIT_MIB).run_text(compile_and_run);
}

/// Mutated source rarely passes the type checker, so this target builds well-typed calls from its input.
#[test]
fn cel_calls() {
    let seeds = (0..=u8::MAX).map(|first| [first, 1, 5, 9, 13, 17, 21, 25]);
    Fuzzer::new("cel_calls", seeds).iterations(5000).memory_limit_mib(MEMORY_LIMIT_MIB).run(|input| {
        compile_and_run(&call(&mut input.iter().map(|byte| usize::from(*byte)), &Type::Dyn, 4).unwrap_or_default())
    });
}

/// Builds a call whose result can have the type `wanted`.
fn call(choices: &mut dyn Iterator<Item = usize>, wanted: &Type, depth: usize) -> Option<String> {
    let names = crate::library::declarations().map(|(name, ..)| *name);
    let functions = names.filter(|name| !name.contains('@') && !name.contains('?')).filter_map(functions::find);
    let overloads = functions.flat_map(|function| function.overloads.iter().map(|overload| (function.name, overload)));
    let fitting: Vec<_> =
        overloads.filter(|(_, overload)| wanted.name() == "dyn" || overload.result.name() == wanted.name()).collect();
    let (name, overload) = fitting.get((choices.next()? + 256 * choices.next()?).checked_rem(fitting.len())?)?;

    let args: Vec<String> = overload.params.iter().map(|ty| format!("dyn({})", operand(choices, ty, depth))).collect();
    Some(match args.split_first() {
        _ if name.contains('_') => args.iter().fold((*name).to_owned(), |text, arg| text.replacen('_', arg, 1)),
        Some((target, rest)) if overload.is_method => format!("{target}.{name}({})", rest.join(", ")),
        _ => format!("{name}({})", args.join(", ")),
    })
}

fn operand(choices: &mut dyn Iterator<Item = usize>, ty: &Type, depth: usize) -> String {
    let choice = choices.next().unwrap_or(1);
    if choice.is_multiple_of(4)
        && depth > 0
        && let Some(call) = call(choices, ty, depth - 1)
    {
        return call;
    }

    let literals: &[&str] = match ty.name() {
        "int" => &["0", "1", "-1", "3", "1000", "9223372036854775807", "-9223372036854775808"],
        "uint" => &["0u", "1u", "18446744073709551615u"],
        "double" => &["0.0", "-1.5", "1e308", "9223372036854775808.0", "0.0 / 0.0", "-1.0 / 0.0"],
        "string" => &[
            "''",
            "s",
            "'é'",
            "'%s%.1000f%e'",
            "'.*'",
            "'-2147483647:-1'",
            "'9e999'",
            "'1.0.0-a'",
            "'::1'",
            "'10.0.0.0/8'",
            "'a://[::1%25é]:1/%c3?%=#é'",
            "'0001-01-01T00:00:00+24:60'",
            "'Pacific/Kiritimati'",
            "'-2562047h'",
        ],
        "bytes" => &["b''", r"b'\xff'"],
        "list" => {
            &["[]", "l", "d.a.b", "[s, '']", "[[l], []]", "[0.0 / 0.0, 1.0, 1e308]", "lists.range(900)", "[d.?a]"]
        }
        "map" => &["{}", "m", "d"],
        "optional_type" => &["d.?a", "l[?9]"],
        "google.protobuf.Duration" => {
            &["duration('0s')", "duration(9223372036854775807)", "duration(-9223372036854775808)"]
        }
        "google.protobuf.Timestamp" => {
            &["timestamp(-62135596800)", "timestamp('9999-12-31T23:59:59.9+23:00')", "timestamp(253402300799)"]
        }
        "kubernetes.Quantity" => &["quantity('1n')", "quantity('-9e99')", "quantity('8Ei')"],
        _ => &["true", "null", "x", "s", "l", "d", "int", "ip('::1')", "cidr('::/0')", "semver('1.0.0')", "url('/')"],
    };
    literals[choice / 4 % literals.len()].to_owned()
}
