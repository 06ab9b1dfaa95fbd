//! Values whose types come from a CRD's schema.

use proptest::collection::btree_set;

use super::*;

fn holds(schema: &Json, rule: &str, new: &Json, old: &Json) -> bool {
    let decl = Decl::from_schema(schema, false, "selfType").unwrap();
    let env = Environment::new([("self", decl.ty.clone()), ("oldSelf", decl.ty.clone())]);
    let variables = [("self", Value::typed(new, &decl)), ("oldSelf", Value::typed(old, &decl))];
    Program::compile(rule, &env).unwrap().run(&variables, PER_CALL_LIMIT).0.unwrap().is_true()
}

fn set_of(items: &Json) -> Json {
    json!({"type": "array", "x-kubernetes-list-type": "set", "items": items})
}

#[test]
fn reserved_words_need_no_escaping() {
    let schema = json!({"type": "object", "properties": {"namespace": {"type": "string"}}});
    let rule = "self.namespace == self.__namespace__ && self.?namespace.hasValue() && !has(oldSelf.namespace)";
    assert!(holds(&schema, rule, &json!({"namespace": "a"}), &json!({})));
}

#[test]
fn date_formats_cover_the_last_day() {
    for (format, value) in [("date", "9999-12-31"), ("date-time", "9999-12-31t23:59:59z")] {
        let schema = json!({"type": "string", "format": format});
        assert!(holds(&schema, "self > timestamp(0) && self.getDate() == 31", &json!(value), &Json::Null), "{format}");
    }
}

#[test]
fn map_lists_compare_and_merge_by_key() {
    let schema = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a-b"],
        "items": {"type": "object", "properties": {"a-b": {"type": "string"}, "n": {"type": "integer"}}}});
    let item = |key: &str, number: u8| json!({"a-b": key, "n": number});
    let new = json!([item("a", 1), item("b", 2)]);

    assert!(holds(&schema, "self == oldSelf", &new, &json!([item("b", 2), item("a", 1)])));
    assert!(holds(&schema, "self != oldSelf", &new, &json!([item("b", 1), item("a", 2)])));
    assert!(holds(&schema, "(self + oldSelf).map(i, i.n) == [4, 2, 3]", &new, &json!([item("c", 3), item("a", 4)])));
}

#[test]
fn sets_match_numbers_of_any_type() {
    let rule = "self == [dyn(2), dyn(-0.0)] && size(self + [dyn(2u)]) == 2";
    assert!(holds(&set_of(&json!({"type": "number"})), rule, &json!([0, 2]), &Json::Null));
}

/// A quadratic comparison would take minutes.
#[test]
fn large_sets_can_be_compared() {
    let (new, old): (Json, Json) = ((0..200_000).collect(), (0..200_000).rev().collect());
    assert!(holds(&set_of(&json!({"type": "integer"})), "self == oldSelf && self + oldSelf == self", &new, &old));
}

proptest! {
    #[test]
    fn sets_behave_like_btree_sets(new in btree_set(0..4, 0..4), old in btree_set(0..4, 0..4)) {
        let rule = format!("(self == oldSelf) == {} && size(self + oldSelf) == {}", new == old, new.union(&old).count());
        let reversed = old.iter().rev().copied().collect();
        let schema = set_of(&json!({"type": "integer"}));
        prop_assert!(holds(&schema, &rule, &json!(new), &reversed));
    }
}
