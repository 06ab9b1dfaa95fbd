use rustix::fs::{CWD, FileType, Mode};

use super::*;

#[test]
fn file_tools_create_list_and_remove() {
    let container = Container::new();
    container.check("mkdir -p a/b/c a; touch a/f a/.h; echo -n 123 > a/g; ls a", "b\nf\ng\n");
    container.check("ls -a a; ls -Ap a; ls -dF a a/f", ".\n..\n.h\nb\nf\ng\n.h\nb/\nf\ng\na/\na/f\n");
    container.check("ls -R a; ls a/b a/f -r", "a:\nb\nf\ng\n\na/b:\nc\n\na/b/c:\na/f\n\na/b:\nc\n");
    container.check("ls -l a/g | grep -c '^-rw[-rw]* 1 [0-9]* [0-9]* 3 20[-0-9]* ..:.. a/g$'", "1\n");
    container.check("stat -c '%n %s %F %%' a/g; stat a | grep -c directory", "a/g 3 regular file %\n1\n");

    container.check_error("mkdir a", 1, "mkdir: a: File exists");
    container.check_error("mkdir x/y", 1, "No such file or directory");
    container.check_error(&format!("mkdir -p {}", "x/".repeat(50_000)), 1, "File name too long");
    container.check_error("rm a", 1, "rm: a: Is a directory");
    container.check_error("rm -rf . a/.. /", 1, "refusing to remove");
    container.check_error("ls missing", 2, "ls: missing: No such file or directory");
    container.check("rm a/f; rm -f missing ''; touch -c a/f; ls a; rm -r a; ls", "b\ng\n");
}

#[test]
fn text_tools_filter_their_input() {
    let container = Container::new();
    container.write("root/tmp/f", "one\ntwo (2)\nthree+");
    for (script, expected) in [
        (r"echo -e 'a\tb\x41\0101\q\cz'; echo -E '\n' -n; echo -x", "a\tbAA\\q\\n -n\n-x\n"),
        ("echo x | cat f - /ro/config", "one\ntwo (2)\nthree+x\nfixed\n"),
        ("echo a > g; cat g >> g; cat g", "a\na\n"),
        ("tail -n 1 f; tail -n+3 f; tail -c2 f; tail -c+16 f; tail -n0 f", "three+three+e+ee+"),
        (r"grep '(2)' f; grep -n 'e+$' f; grep 'one\|x' f; grep -Ec 'e+' f", "two (2)\n3:three+\none\n2\n"),
        ("grep -vi -e ONE -e '[[:digit:]]' f; grep -Fx three+ f", "three+\nthree+\n"),
        ("grep -q two f && ! grep -q four f", ""),
        ("env -i A=1 env; env -u GREETING printenv GREETING || pwd", "A=1\n/tmp\n"),
        ("cd /ro; pwd; cd -; cd; echo $PWD ~ ~/a", "/ro\n/tmp\n/ / /a\n"),
    ] {
        container.check(script, expected);
    }
}

#[test]
fn test_evaluates_files_strings_and_integers() {
    let container = Container::new();
    container.symlink("missing", "root/tmp/link");
    let holds = ["-d /ro", "-s /ro/config", "-r /ro/config", "-w .", "-L link", "! -e link", "-z ''", "-n", "! = !"];
    for expression in holds.into_iter().chain(["2 -lt 10", "a != b -a 1 -ge 1", "-f x -o -d ."]) {
        container.check(&format!("test {expression} && [ {expression} ]"), "");
    }
    for expression in ["", "''", "-f /ro", "-w /ro/config", "-d ''", "a = b", "a -a ''"] {
        container.check_error(&format!("test {expression}"), 1, "");
    }
    for script in ["test a -lt 1", "test -q a", "[ a", "test a b c d e"] {
        container.check_error(script, 2, ": ");
    }
}

#[test]
fn sleep_adds_up_its_operands() {
    let stdio = Stdio { stdin: Input::null(), stdout: crate::Output::null(), stderr: crate::Output::null() };
    block_on(async {
        let start = tokio::time::Instant::now();
        assert_eq!(crate::run(Container::new(), command(&["sleep", "0.5", "1m"], stdio), false).await, Ok(0));
        assert_eq!(start.elapsed().as_millis() / 100, 605);
    });
    Container::new().check_error("sleep nan", 2, "invalid time interval");
}

#[test]
fn unsupported_options_are_rejected() {
    let container = Container::new();
    for tool in ["cat", "env", "grep", "ls", "mkdir", "printenv", "pwd", "rm", "sh", "stat", "tail", "tar", "touch"] {
        container.check_error(&format!("{tool} -Z a"), 2, &format!("{tool}: unsupported option -Z"));
        container.check_error(&format!("{tool} --color a"), 2, "unsupported option --color");
    }
    container.check_error("stat -c %Q .", 2, "unsupported format %Q");
    container.check_error("tar czf - .", 2, "unsupported option -z");
}

#[test]
fn read_only_mount_rejects_writes() {
    let container = Container::new();
    for script in [
        "echo a > /ro/config",
        "echo a >> /ro/new",
        "cd /ro; touch config",
        "mkdir -p /tmp/../ro/a/b",
        "rm -rf /ro/config",
        "rm -r /ro",
        "touch f; tar c f | tar x -C /ro",
    ] {
        container.check_error(script, 1, "Read-only file system");
    }
    container.assert_confined();
}

#[test]
fn symlinks_do_not_leave_their_mount() {
    let container = Container::new();
    container.symlink("../../outside", "root/tmp/relative");
    container.symlink(container.path("outside"), "root/tmp/absolute");
    container.symlink("../../outside/new", "root/tmp/dangling");

    for link in ["relative", "absolute"] {
        for script in ["cat @/secret", "echo a > @/secret", "touch @/new", "mkdir @/new", "rm @/secret", "cd @"] {
            container.check_error(&script.replace('@', link), 1, "Operation not permitted");
        }
    }
    container.check_error("echo a > dangling", 1, "Operation not permitted");
    container.check_error("cat ../../outside/secret", 1, "No such file or directory");
    container.check("echo */*; rm -r relative/ absolute dangling; ls", "*/*\n");
    container.assert_confined();
}

#[test]
fn fifo_does_not_block_the_session() {
    let container = Container::new();
    rustix::fs::mknodat(CWD, container.path("root/tmp/fifo"), FileType::Fifo, Mode::RWXU, 0).expect("create a FIFO");
    for script in ["cat fifo", "echo a > fifo", "tar c . > /dev/null"] {
        container.check_error(script, 1, "Not a regular file");
    }
}
