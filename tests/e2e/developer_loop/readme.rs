//! Runs the README's `console` blocks on the cluster of `make run`, and checks its figures. `tests/install/readme.sh` covers the package.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use test_support::require_root;

use super::{
    Process, cache_dir, enter_own_network,
    home::Home,
    tutorial::{Shell, steps},
};
use crate::cluster::root;

#[test]
fn examples_work_on_the_cluster_of_make_run() {
    require_root!();
    enter_own_network();
    let readme = read("README.md");
    let (target_dir, _lock) = cache_dir("tutorial");
    let mut home = Home::new(&[], target_dir);
    home.use_default_network();

    let script = root().join("scripts/run.sh");
    let data_dir = home.data_dir();
    let arguments = [script.to_str(), Some(env!("CARGO_BIN_EXE_coracle")), data_dir.to_str()];
    let mut run = Process::spawn(home.bash(&arguments.map(|argument| argument.expect("valid string"))));
    let demo = run.wait_for("Try the demo:");
    let export = run.wait_for("In another terminal:");

    let mut shell = Shell::new(&home);
    let command = |line: &str| line.split_once(':').expect("a label").1.to_owned();
    shell.output(&command(&export));
    shell.output(&(command(&demo) + " --fail --retry 10 --retry-all-errors"));

    let manifest = readme.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("a manifest");
    fs::write(home.path().join("greet.yaml"), manifest).expect("write manifest");
    let steps = steps(&readme);
    assert!(steps.len() > 10, "the README has too few commands");
    shell.follow(&steps);

    kill_process(Pid::from_child(&run.child), Signal::TERM).expect("send signal");
    run.child.wait().expect("wait for the cluster to stop");
}

#[test]
fn figures_are_on_the_performance_page() {
    let readme = read("README.md");
    let section = readme.split("\n## ").find(|section| section.starts_with("Performance")).expect("the section");
    let page = read("docs/reference/performance.md");
    let published = numbers(&page);

    let figures = numbers(section);
    assert!(figures.len() > 10, "{figures:?}");
    let missing: Vec<_> = figures.iter().filter(|figure| !published.contains(figure)).collect();
    assert!(missing.is_empty(), "the performance page lacks {missing:?}");
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect("read page")
}

fn numbers(text: &str) -> Vec<&str> {
    let words = text.split(|character: char| !character.is_ascii_digit() && !matches!(character, '.' | ','));
    words.map(|word| word.trim_matches(['.', ','])).filter(|word| !word.is_empty()).collect()
}
