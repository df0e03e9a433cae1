//! Runs the `console` blocks of the getting-started page on a real `treering demo`.

use crate::process::{Shell, command};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use treering_workspace_tests::{read, repository};

/// The number of attempts of a step that shows a state which takes time to appear.
const ATTEMPT_COUNT_MAX: u32 = 300;

/// Compares an output with the page, where "..." stands for any text and spacing is ignored.
fn is_match(output: &str, expected: &str) -> bool {
    let [output, expected] =
        [output, expected].map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
    let parts: Vec<&str> = expected.split("...").collect();
    let [first, middle @ .., last] = &parts[..] else { return output == expected };
    let rest = output.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    let find = |rest| middle.iter().try_fold(rest, |rest: &str, it| Some(rest.split_once(it)?.1));
    rest.and_then(find).is_some()
}

/// Returns the contents of the page's code blocks in `language`.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)).collect()
}

/// Returns a command line for an interpreter that can import the client. In CI, it runs the page's
/// installation commands. Elsewhere it downloads nothing, so the dependencies must be installed.
fn find_python(shell: &Shell, page: &str) -> Option<String> {
    if std::env::var_os("CI").is_some() {
        let install = blocks(page, "sh").into_iter().find(|block| block.contains("pip install"));
        let clients = repository().join("clients");
        std::os::unix::fs::symlink(clients, shell.path().join("clients")).unwrap();
        shell.run(&format!("set -e{}", install.unwrap()));
        return Some(".venv/bin/python".to_owned());
    }
    let sources = repository().join("clients/python/src");
    let candidates = [repository().join("target/python/venv/bin/python"), "python3".into()];
    let python = candidates.into_iter().find(|python| {
        let mut import = command(python);
        import.args(["-B", "-c", "import treering"]).env("PYTHONPATH", &sources);
        import.output().is_ok_and(|output| output.status.success())
    })?;
    Some(format!("PYTHONPATH='{}' '{}' -B", sources.display(), python.display()))
}

/// The demo in the first terminal. Dropping it presses Ctrl-C.
struct Demo(Child);

impl Demo {
    /// Starts the demo, and returns its output until it is ready.
    fn start(shell: &Shell, line: &str) -> (Demo, String) {
        let mut demo = Demo(shell.command(line).stdout(Stdio::piped()).spawn().unwrap());
        let mut output = String::new();
        let mut reader = BufReader::new(demo.0.stdout.as_mut().unwrap());
        while !output.contains("is ready") && reader.read_line(&mut output).unwrap() > 0 {}
        (demo, output)
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // An error here would only hide the test's own result.
        let _ = command("kill").args(["-s", "INT", &self.0.id().to_string()]).status();
        let _ = self.0.wait();
    }
}

#[test]
fn getting_started_commands_print_what_the_page_shows() {
    let shell = Shell::new();
    let page = read(&repository().join("docs/getting-started.md"));
    let page = page.replace("127.0.0.1", &shell.host);
    std::fs::write(shell.path().join("visit.py"), blocks(&page, "python")[0]).unwrap();
    let python = find_python(&shell, &page);
    if python.is_none() {
        eprintln!("skipped the Python steps: set CI=1 to install the client");
    }
    let (mut demo, mut command_count) = (None, 0);
    for step in blocks(&page, "console").iter().flat_map(|block| block.split("\n$ ").skip(1)) {
        let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
        let output = match (line, line.strip_prefix("python "), &python) {
            ("treering demo", ..) => {
                let (started, output) = Demo::start(&shell, line);
                demo = Some(started);
                assert!(shell.get("/console/").contains("<html"));
                output
            }
            // Detecting a failure takes a few seconds.
            ("treering status", ..) => {
                let mut outputs =
                    (0..ATTEMPT_COUNT_MAX).map(|_| shell.run(&format!("sleep .2; {line}")));
                outputs.find(|output| is_match(output, expected)).unwrap_or_else(|| shell.run(line))
            }
            (_, Some(arguments), Some(python)) => shell.run(&format!("{python} {arguments}")),
            (_, Some(_), None) => continue,
            _ => shell.run(line),
        };
        // A step that shows no output only has to succeed.
        let is_shown = expected.is_empty() || is_match(&output, expected);
        assert!(is_shown, "`{line}` printed:\n{output}\nThe page shows:\n{expected}");
        command_count += 1;
    }
    assert!(command_count > 15, "only {command_count} commands found");
    assert_ne!(shell.run("find . -name 'treering-demo-*'"), "");
    drop(demo);
    assert_eq!(shell.run("find . -name 'treering-demo-*'"), "");
}

#[test]
fn outputs_must_match_outside_of_the_wildcards() {
    assert!(is_match("a  b\n", "a b") && is_match("a 1 b 2", "a ... b..."));
    assert!(!is_match("a b c", "a b") && !is_match("a 1 c 2", "a ... b..."));
    assert!(!is_match("x a", "a...") && !is_match("a x", "...a"));
}
