use super::*;
use crate::Output;

/// Runs `args` on a terminal. Each step types its keys and asserts the exact output that follows.
fn converse(container: Rc<Container>, args: &[&str], steps: &[(&str, &str)]) -> i32 {
    let (stdin, keyboard) = pipe();
    let (screen, stdout) = pipe();
    let run = crate::run(container, command(args, Stdio { stdin, stdout, stderr: Output::null() }), true);
    let user = async {
        for (keys, expected) in steps {
            keyboard.send(keys).await.expect("type the keys");
            let mut shown = Vec::new();
            while shown.len() < expected.len() && expected.as_bytes().starts_with(&shown) {
                let chunk = screen.read_chunk(1000).await.expect("read the screen");
                shown.extend(if chunk.is_empty() { b"<EOF>".to_vec() } else { chunk });
            }
            assert_eq!(String::from_utf8_lossy(&shown), *expected, "after {keys:?}");
        }
    };
    block_on(futures::future::join(run, user)).0.expect("the command exists")
}

#[test]
fn interactive_shell_prompts_echoes_and_edits() {
    let steps = [
        ("", "/tmp $ "),
        ("echo aé\x7fb\x1b[A\r", "echo aé\x08 \x08b\r\nab\r\n/tmp $ "),
        ("x\x15\x7fcd /ro y\x17\r\n", "x\x08 \x08cd /ro y\x08 \x08\r\n/ro $ "),
        ("echo 'a\r", "echo 'a\r\n> "),
        ("b' $TERM\r", "b' $TERM\r\na\r\nb xterm\r\n/ro $ "),
        ("a &\r", "a &\r\nsh: syntax error: background jobs are not supported\r\n/ro $ "),
        ("upper\rx\r\x04", "upper\r\nx\r\nX\r\n/ro $ "),
        ("false\r", "false\r\n/ro $ "),
        ("\x04", "\r\n"),
    ];
    assert_eq!(converse(Container::new(), &["sh"], &steps), 1);
}

#[test]
fn ctrl_c_interrupts_the_foreground_command_of_the_innermost_shell() {
    let steps = [
        ("", "/tmp $ "),
        ("sh\r", "sh\r\n/tmp $ "),
        ("abc\x03", "abc^C\r\n/tmp $ "),
        ("echo a; while :; do :; done\r", "echo a; while :; do :; done\r\na\r\n"),
        ("discarded\r\x03", "discarded\r\n^C\r\n/tmp $ "),
        ("exit\r", "exit\r\n/tmp $ "),
        ("exit\r", "exit\r\n"),
    ];
    assert_eq!(converse(Container::new(), &["sh"], &steps), 130);
}

#[test]
fn ctrl_c_ends_a_session_without_an_interactive_shell() {
    assert_eq!(converse(Container::new(), &["cat"], &[("a\r", "a\r\na\r\n"), ("\x03", "^C\r\n")]), 130);
}

#[test]
fn input_is_not_echoed_in_send_receive_mode() {
    let container = Container::new();
    container.write("root/tmp/off", "\x1b[12h");
    container.write("root/tmp/on", "\x1b[12l");
    let script = "cat off; echo password; upper; cat on; echo name; upper";
    let steps = [("", "password\r\n"), ("a\r\x04", "A\r\nname\r\n"), ("b\r\x04", "b\r\nB\r\n")];

    assert_eq!(converse(container, &["sh", "-c", script], &steps), 0);
}

#[test]
fn file_names_cannot_send_escape_sequences() {
    let container = Container::new();
    container.write("root/tmp/a\x1b[2J", "");
    let stdin = Input::null();
    let (screen, stdout) = pipe();
    let run = crate::run(container, command(&["ls"], Stdio { stdin, stdout, stderr: Output::null() }), true);
    let (code, shown) = block_on(futures::future::join(run, screen.read_all(100)));
    assert_eq!((code, shown.expect("read the screen")), (Ok(0), b"a?[2J\r\n".to_vec()));
}
