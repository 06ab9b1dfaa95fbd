//! The entrypoint of an interpreted app.

/// Returns the entrypoint that runs a line of the shell.
pub fn of_line(line: &str, has_arguments: bool) -> Vec<String> {
    let mut script = with_exec(line.trim());
    if has_arguments {
        script += r#" "$@""#;
    }
    ["/bin/sh", "-c", &script, "sh"].map(str::to_owned).to_vec()
}

/// Lets the last command replace the shell, which would not pass SIGTERM on to it.
fn with_exec(line: &str) -> String {
    let (head, last) = line.split_at(line.rfind("&&").map_or(0, |index| index + "&&".len()));
    let last = last.trim_start();
    let is_simple = !last.contains([';', '&', '|', '\n', '`', '#']);
    let words = shlex::split(last).filter(|_| is_simple && shlex::split(head).is_some());
    let is_balanced = last.matches('(').count() == last.matches(')').count();

    match words.as_ref().and_then(|words| words.first()).filter(|_| is_balanced) {
        Some(first) if first == "exec" || first.starts_with('(') => line.to_owned(),
        Some(first) if first.contains('=') => format!("{head} exec env {last}").trim_start().to_owned(),
        Some(_) => format!("{head} exec {last}").trim_start().to_owned(),
        None => line.to_owned(),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::process::Command;

    use super::*;

    fn run(entrypoint: &[String], arguments: &[&str]) -> String {
        let output = Command::new(&entrypoint[0]).args(&entrypoint[1..]).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn last_simple_command_replaces_the_shell() {
        assert_eq!(with_exec("node app.js"), "exec node app.js");
        assert_eq!(
            with_exec("migrate && MODE=live serve -p ${PORT}"),
            "migrate && exec env MODE=live serve -p ${PORT}"
        );
        assert_eq!(with_exec("gunicorn 'app:create()'"), "exec gunicorn 'app:create()'");
        for line in ["exec serve", "serve | tee log", "worker & serve", "sh -c 'a && b'", "(cd a && serve)"] {
            assert_eq!(with_exec(line), line);
        }
    }

    #[test]
    fn arguments_follow_the_command() {
        assert_eq!(run(&of_line("printf %s,", true), &["a b", "$c"]), "a b,$c,");
    }
}
