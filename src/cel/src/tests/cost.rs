//! Estimated and runtime costs.

use super::*;

fn estimated_cost(schema: &Json, rule: &str) -> u64 {
    let decl = Decl::from_schema(schema, false, "selfType").unwrap();
    let env = Environment::new([("self", decl.ty.clone()), ("oldSelf", decl.ty.clone())]);
    Program::compile(rule, &env).unwrap().cost(&decl)
}

#[test]
fn map_keys_count_as_empty_strings() {
    let labels = json!({"type": "object", "maxProperties": 64,
        "additionalProperties": {"type": "string", "maxLength": 25}});

    // An iteration costs 2 for the loop condition, 1 for the accumulator, and the predicate.
    for (rule, predicate) in [
        ("self.all(k, !k.contains('*'))", 2),
        ("self.all(k, k.matches('^[a-z]+$'))", 1 + 2),
        ("self.all(k, k.split('/')[0].size() < 253)", 4),
        ("self.all(k, v, k.contains('*'))", 1),
        ("self.all(k, v, v.contains('*'))", 1 + 10),
        ("self.all(k, self[k].contains('*'))", 3 + 10),
    ] {
        assert_eq!(estimated_cost(&labels, rule), 2 + 64 * (3 + predicate), "{rule}");
    }
}

#[test]
fn elements_of_computed_lists_have_the_size_of_the_root() {
    let text = json!({"type": "string", "maxLength": 25});

    assert_eq!(estimated_cost(&text, "self.split('.')[0].contains('*')"), 1 + 20 + 1 + 10);
    assert_eq!(estimated_cost(&text, "self.split('.').all(part, part.contains('*'))"), 1 + 20 + 100 * (3 + 11) + 1);
    assert_eq!(estimated_cost(&text, "type(self) == string"), 3 + 10);
}

#[test]
fn library_calls_are_estimated_by_argument_size() {
    let text = json!({"type": "string", "maxLength": 25});

    for (rule, cost) in [
        ("isIP(self)", 11),
        ("isCIDR(self)", 11),
        ("isQuantity(self)", 11),
        ("ip.isCanonical(self)", 21),
        ("cidr(self).ip().family() == 4", 11 + 3),
        ("ip(self) == ip(oldSelf)", 22 + 1),
        ("cidr(self) == cidr(oldSelf)", 22 + 1),
        ("quantity(self) == quantity(oldSelf)", 22 + 1),
        ("semver(self) == semver(oldSelf)", 22 + 1),
        ("url(self) == url(oldSelf)", 22 + 10),
        ("format.dns1123Label().validate(self).hasValue()", 1 + 1 + 10 * 32 + 1),
    ] {
        assert_eq!(estimated_cost(&text, rule), cost, "{rule}");
    }
}

#[test]
fn comparing_objects_costs_only_the_operands() {
    let object = json!({"type": "object", "properties": {"a": {"type": "string"}}});

    assert_eq!(estimated_cost(&object, "self == oldSelf"), 2);
}

#[test]
fn object_name_is_bounded() {
    let cost = |schema: Json| {
        let decl = Decl::from_schema(&schema, true, "selfType").unwrap();
        let env = Environment::new([("self", decl.ty.clone())]);
        Program::compile("self.metadata.name.contains('*')", &env).unwrap().cost(&decl)
    };
    let metadata = json!({"type": "object", "properties": {"name": {"type": "string", "maxLength": 25}}});

    assert_eq!(cost(json!({"type": "object"})), 3 + 102);
    assert_eq!(cost(json!({"type": "object", "properties": {"metadata": metadata}})), 3 + 10);
}

/// The expected values are kube-apiserver's.
#[test]
fn estimates_match_kubernetes() {
    let (text, number) = (json!({"type": "string", "maxLength": 25}), json!({"type": "integer"}));
    let schema = json!({"type": "object", "properties": {
        "s": text, "n": number, "l": {"type": "array", "maxItems": 7, "items": text},
        "m": {"type": "object", "maxProperties": 5, "additionalProperties": text},
    }});

    for (rule, cost) in [
        ("self.s + self.s == self.s", 36),
        ("self.s in self.l", 11),
        ("self.s in self.m", 5),
        ("self.l == oldSelf.l", 5),
        ("self.s.matches('^[a-z]+$')", 24),
        ("self.s.replace('a', 'bb').contains('c')", 42),
        ("self.l.join(', ').contains('c')", 146),
        ("self.l.isSorted()", 79),
        ("sets.equivalent(self.l, oldSelf.l)", 103),
        ("self.l.exists_one(x, x == self.s)", 109),
        ("self.l.map(x, x + x).all(y, y.contains('a'))", 280),
        ("self.l.all(x, self.l.exists(y, x.startsWith(y)))", 829),
        ("self.m.exists(k, v, v.endsWith('a'))", 33),
        ("(has(self.l) ? self.l : []).all(x, x.contains('a'))", 40),
        ("self.?s.hasValue()", 3),
        ("self.?n == oldSelf.?n", 5),
        ("self.m[?'a'].hasValue()", 4),
        ("cidr(self.s).containsCIDR(self.s)", 31),
    ] {
        assert_eq!(estimated_cost(&schema, rule), cost, "{rule}");
    }
}

#[test]
fn runtime_cost_counts_only_what_is_evaluated() {
    for (text, cost) in [
        ("1", 0),
        ("x + x", 3),
        ("d.a.b", 3),
        ("has(d.a)", 1),
        ("true || x > 1", 0),
        ("x > 1 ? x : x + x", 3),
        ("x in l", 2 + 3),
        ("l.exists(i, i == 1)", 1 + (3 + 3) + 3 + 1),
        ("lists.range(100)", 111),
    ] {
        let (_, actual) = Program::compile(text, &environment()).unwrap().run(&values(), PER_CALL_LIMIT);
        assert_eq!(actual, cost, "{text}");
    }
}

#[test]
fn cost_limit_is_not_absorbed_by_logical_operators() {
    let program = Program::compile("l.all(i, i > 0) || true", &environment()).unwrap();
    assert_eq!(program.run(&values(), 5).0, Err(EvalError::CostExceeded));
}
