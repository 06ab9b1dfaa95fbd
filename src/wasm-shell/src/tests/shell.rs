use std::os::unix::fs::PermissionsExt;

use proptest::prelude::*;

use super::*;
use crate::Output;

/// Scripts whose output and exit code POSIX defines.
const PORTABLE_SCRIPTS: &[&str] = &[
    r#"echo a  'b  c' "d  e" f\ g '' "" x"'"y # comment"#,
    r#"echo $GREETING "$GREETING" '$GREETING' \$GREETING "\$GREETING" ${GREETING}s $GREETINGs $ "$" a#b"#,
    r#"for x in $GREETING "$GREETING" a$GREETING"b c" $none "$none" "" "${none:+x}"; do echo "<$x>"; done"#,
    r#"for x in ${none:-a b} ${none:-"a b"} "${none:-a b}" ${GREETING:+set} ${none-}; do echo "<$x>"; done"#,
    r#"e=; echo ${e-unset} ${e:-empty} ${e+set} ${GREETING:?}"#,
    r#"sh -c 'echo $0 $# $1 ${2} $3; for x; do echo "<$x>"; done; echo "$*" "a$@b"' zero "1 1" '' 3"#,
    r#"sh -c 'for x in "$@"; do echo "<$x>"; done; echo $#'"#,
    "A=1 B=$A; echo $B; printenv A; export A; printenv A; A=2 printenv A; echo $A; unset A; echo ${A-unset}",
    "export A=$GREETING B; B=later; printenv A B",
    "false || echo a; true || echo b; true && echo c; false && echo d || echo e; ! true; echo $?",
    "true &&\n\n echo a |\n cat; echo b \\\n c\n\n",
    "echo a | cat | cat; false | true; echo $?; true | false",
    "echo a > f; echo b >> f; cat < f; >f; cat f; echo c 1>f 2>&1; cat f; echo d >/dev/null",
    "cat missing 2>/dev/null; { echo a >&2; } 2>&1 | cat; { echo b >&2; } 2>&1 >/dev/null; echo 2 >f; cat f",
    r#"touch a.c b.c .h.c 'c d.c'; for f in *.c ?.c [ab].c [!a].c .*.c '*'.c \*.c *.x a**c [; do echo "<$f>"; done"#,
    "mkdir -p a/x b/x b/y; touch a/x/1 b/x/2 f; echo */x/* */ */y ./*/z; p='*/y'; echo $p \"$p\"",
    "mkdir d; cd d; touch in; cd ..; (cd d; ls); ls; cd missing 2>/dev/null || echo failed",
    r#"echo "$(echo a; echo)"x $(echo "b  $(echo c)") "$(echo ')')"; x=$(exit 3); echo $?"#,
    "if false; then echo a; elif true; then echo b; else echo c; fi; if false; then :; fi; echo $? if fi",
    "while [ \"$x\" != ... ]; do x=$x.; echo $x; done; until true; do :; done",
    "for i in 1 2 3 4; do [ $i = 2 ] && continue; [ $i -gt 3 ] && break; echo $i; done",
    "(x=1; exit 4); echo $? $x; { x=2; }; echo $x; x=3 | true; echo $x; exit 257",
    "set -e; false || true; ! true; false && true; if false; then :; fi; { false && true; }; echo a; false; echo b",
    "set -e; (false; echo a); echo b",
    "set -e; set +e; false; exec echo a; echo b",
    "while true; do echo y; done | true; echo done",
    "missing 2>/dev/null; echo $?",
];

#[test]
fn portable_scripts_behave_as_in_the_hosts_shell() {
    for script in PORTABLE_SCRIPTS {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut reference = std::process::Command::new("sh");
        reference.args(["-c", script]).current_dir(&dir).env("GREETING", "hello  world").env("LC_ALL", "C");
        let reference = reference.output().expect("run sh");

        let finished = Container::new().run(&["sh", "-c", script], b"");
        assert_eq!(
            (Some(finished.code), String::from_utf8_lossy(&finished.stdout)),
            (reference.status.code(), String::from_utf8_lossy(&reference.stdout)),
            "{script}\n{}",
            finished.stderr
        );
    }
}

#[test]
fn unsupported_syntax_is_rejected_before_anything_runs() {
    let container = Container::new();
    let unsupported = [
        "a &",
        "cat <<x",
        "case a in esac",
        "f() { :; }",
        "echo `a`",
        "echo $((1))",
        "echo ${a%b}",
        "echo ${#a}",
        "echo $$",
        "a 3>f",
        "a &>f",
        "a >&-",
        "[[ a ]]",
        "echo $'a'",
    ];
    for script in unsupported {
        container.check_error(&format!("echo ran; {script}"), 2, "not supported");
    }
    for script in ["echo 'a", "echo \"a", "a |", "a;;", "if a; then", "fi", "(a", "a)", "echo $(a", "a >", "{ }"] {
        container.check_error(&format!("echo ran; {script}"), 2, "syntax error: unexpected");
    }
}

#[test]
fn shell_errors_end_the_script() {
    let container = Container::new();
    for (script, message) in [
        ("set -x", "set: unsupported option -x"),
        ("set -u; echo $none", "none: parameter not set"),
        ("echo ${none:?is required}", "none: is required"),
        ("IFS=:", "not supported"),
        ("trap a EXIT", "trap: not supported"),
        ("export 1=a", "bad variable name"),
        ("exit a", "numeric argument required"),
    ] {
        container.check_error(&format!("{script}; echo continued"), 2, message);
    }
}

#[test]
fn unknown_commands_fail_as_in_a_linux_container() {
    let container = Container::new();
    let error = |name| container.try_run(&[name], b"").expect_err("no such command").to_string();
    assert_eq!(error("bash"), r#"exec: "bash": executable file not found in $PATH"#);
    assert_eq!(error("/bin/bash"), r#"exec: "/bin/bash": stat /bin/bash: no such file or directory"#);
    assert_eq!(error("/ro/config"), r#"exec: "/ro/config": permission denied"#);

    container.check_error("bash", 127, "sh: bash: not found");
    container.check_error("/ro/config", 126, "sh: /ro/config: Permission denied");
    container.check("/bin/echo a; /usr/bin/env /bin/sh -c 'echo b'", "a\nb\n");
}

#[test]
fn programs_take_part_in_pipelines() {
    Container::new().check("echo a | upper | cat; CODE=7 upper < /ro/config; echo $?", "A\nFIXED\n7\n");
}

#[test]
fn program_shadows_a_tool_only_by_path() {
    Container::new().check("echo a | test -d /; echo b | /bin/test", "B\n");
}

#[test]
fn scripts_run_from_files_and_stdin() {
    let container = Container::new();
    for (name, text) in [("hook", "#!/bin/sh -e\necho $0 $1\nfalse\necho b"), ("python", "#!/usr/bin/python\n")] {
        let path = format!("root/bin/{name}");
        container.write(&path, text);
        fs::set_permissions(container.path(path), fs::Permissions::from_mode(0o755)).expect("chmod");
    }
    container.check("hook a || sh ../bin/hook c", "/bin/hook a\n../bin/hook c\nb\n");
    container.check_error("python", 126, "Exec format error");
    container.check_error("sh missing", 127, "missing: No such file or directory");

    let finished = container.run(&["sh"], b"if true\nthen echo a \\\nb\nfi\ncat\nnot a command\n");
    assert_eq!((finished.code, &finished.stdout[..]), (0, &b"a b\nnot a command\n"[..]));
}

#[test]
fn runaway_scripts_hit_a_limit() {
    let container = Container::new();
    container.write("root/tmp/recurse", "sh recurse");
    container.write("root/tmp/large", "#".repeat(200_000));
    let many_variables = "x=x; for i in 1 2 3 4 5 6 7 8 9; do x=$x$x$x$x; done; a=$x b=$x c=$x d=$x";

    container.check_error("sh recurse", 1, "more than 64 nested or concurrent commands");
    container.check_error("sh large", 1, "longer than 131072 bytes");
    container.check_error("x=x; while true; do x=$x$x; done", 2, "larger than 1048576 bytes");
    container.check_error(many_variables, 2, "variables are larger than");
    container.check_error("x=$(while true; do cat large; done)", 2, "longer than 1048576 bytes");
    container.check_error(&"$(".repeat(10_000), 2, "nested more than 32 levels");
    container.check_error(&"${a:-".repeat(10_000), 2, "nested more than 32 levels");
    container.check_error(&["cat"; 100].join("|"), 2, "more than 16 commands");
}

#[test]
fn busy_loop_yields_and_stops_when_dropped() {
    let (reader, stdout) = pipe();
    let stdio = Stdio { stdin: Input::null(), stdout, stderr: Output::null() };
    let script = "{ echo started; while :; do :; done; } | cat";
    let run = crate::run(Container::new(), command(&["sh", "-c", script], stdio), false);

    block_on(async {
        tokio::select! {
            code = run => panic!("the loop ended with {code:?}"),
            line = reader.read_line(100) => assert_eq!(line.expect("a line"), b"started\n"),
        }
        assert_eq!(reader.read_all(100).await.expect("EOF"), b"");
    });
}

proptest! {
    #![proptest_config(proptest_config(300))]

    #[test]
    fn quoting_preserves_any_text(text in "[ -~\n\té]{0,20}") {
        let single = text.replace('\'', r"'\''");
        let double: String = text.chars().flat_map(|char| "$`\"\\".contains(char).then_some('\\').into_iter().chain([char])).collect();
        let script = format!("touch a; x='{single}'; echo :\"$x\" :\"{double}\" :'{single}'");
        Container::new().check(&script, &format!(":{text} :{text} :{text}\n"));
    }

    #[test]
    fn arbitrary_scripts_stay_in_the_container(
        tokens in prop::collection::vec(
            "echo|cat|rm -rf|tar|test|if|then|fi|for|in|do|done|/ro/\\*|\\.\\./outside|é|\\$\\{|\\$\\(|[ ]|[ -~\n]",
            0..12,
        ),
    ) {
        let container = Container::new();
        for separator in ["", " "] {
            let finished = container.run(&["sh", "-c", "--", &tokens.join(separator)], b"");
            prop_assert!((0..256).contains(&finished.code));
        }
        container.assert_confined();
    }
}
