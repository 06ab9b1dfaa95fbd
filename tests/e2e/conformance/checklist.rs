//! Checks `docs/reference/conformance.md`, which maps upstream conformance tests to the tests here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use crate::cluster::root;

/// The upstream test cases that one test must cover, and their results. A case is an upstream test name without its
/// tags.
pub struct Checklist {
    listed: BTreeSet<String>,
    covered: BTreeSet<String>,
    failures: Vec<String>,
}

impl Checklist {
    /// Loads the cases listed for `test`, a test path relative to the `conformance` module.
    pub fn for_test(test: &str) -> Self {
        let listed = listed_cases().remove(&format!("conformance::{test}")).unwrap_or_default();
        Self { listed: listed.into_iter().collect(), covered: BTreeSet::new(), failures: Vec::new() }
    }

    /// Records a result for `case`, which may have several. Mismatches are reported together by [`Self::finish`].
    pub fn record(&mut self, case: &str, actual: impl AsRef<str>, expected: impl AsRef<str>) {
        let (actual, expected) = (actual.as_ref(), expected.as_ref());
        self.covered.insert(case.to_owned());
        if actual != expected {
            self.failures.push(format!("{case}\n    expected: {expected}\n    actual:   {actual}"));
        }
    }

    /// Asserts that all results matched and that exactly the listed cases were covered.
    pub fn finish(self) {
        assert!(self.failures.is_empty(), "{} checks failed:\n{}", self.failures.len(), self.failures.join("\n"));
        let difference: Vec<_> = self.listed.symmetric_difference(&self.covered).collect();
        assert!(difference.is_empty(), "cases that are only listed or only covered: {difference:#?}");
    }
}

/// Parses `docs/reference/conformance.md` into the cases of each test.
fn listed_cases() -> BTreeMap<String, Vec<String>> {
    let text =
        fs::read_to_string(root().join("docs/reference/conformance.md")).expect("read docs/reference/conformance.md");
    let (mut tests, mut test) = (BTreeMap::<_, Vec<_>>::new(), None);
    for line in text.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            test = heading.strip_prefix('`').and_then(|name| name.strip_suffix('`')).map(str::to_owned);
        } else if let Some(case) = line.strip_prefix("- [x] ") {
            let test = test.clone().expect("a checked case must follow a test heading");
            tests.entry(test).or_default().push(without_tags(case));
        }
    }
    tests
}

/// Turns `[sig-node] ConfigMap should work [Conformance]` into `ConfigMap should work`.
fn without_tags(name: &str) -> String {
    let parts = name.split('[').map(|part| part.split_once(']').map_or(part, |(_, rest)| rest).trim());
    parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

#[test]
fn listed_tests_exist_and_upstream_cases_are_unique() {
    let tests = listed_cases();
    assert!(!tests.is_empty());
    for test in tests.keys() {
        let (file, function) = test.rsplit_once("::").expect("valid path");
        let file = root().join("tests/e2e").join(file.replace("::", "/")).with_extension("rs");
        let text = fs::read_to_string(&file).unwrap_or_default();
        assert!(text.contains(&format!("#[test]\nfn {function}() {{")), "{test} is not in {}", file.display());
    }
    let mut seen = BTreeSet::new();
    let duplicates: Vec<_> = tests.into_values().flatten().filter(|case| !seen.insert(case.clone())).collect();
    assert!(duplicates.is_empty(), "listed twice: {duplicates:#?}");
}
