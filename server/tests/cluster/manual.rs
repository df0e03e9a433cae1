//! `treering completions` and `treering man`.

use super::node::{PROGRAM, run};
use std::process::Command;

#[test]
fn bash_completes_commands_and_flags() {
    let script = r#"source <("$0" completions bash)
        COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
        _treering treering "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#;
    for (line, expected) in [
        ("treering keys", "keyspace\n"),
        ("treering node set-w", "set-weight\n"),
        ("treering keyspace create --eng", "--engine\n"),
    ] {
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", script, PROGRAM]).args(line.split(' ')).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), expected, "{line}");
    }
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        let script = String::from_utf8(run(&["completions", shell]).stdout).unwrap();
        assert!(script.contains("replication-factor"), "{shell}");
    }
}

#[test]
fn every_man_page_that_is_referenced_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("man/man1");
    assert!(run(&["man", "--out", out.to_str().unwrap()]).status.success());
    let read = |name: &str| std::fs::read_to_string(out.join(name)).unwrap();
    assert_eq!(read("treering.1").as_bytes(), run(&["man"]).stdout);
    assert!(read("treering.1").contains("EXIT STATUS"));
    assert!(read("treering-serve.1").contains("TREERING_DATA"));

    let (mut pending, mut page_count) = (vec!["treering".to_owned()], 0);
    while let Some(name) = pending.pop() {
        let page = read(&format!("{name}.1")).replace(r"\-", "-");
        pending.extend(page.lines().filter_map(|it| it.strip_suffix("(1)")).map(str::to_owned));
        page_count += 1;
    }
    assert!(page_count > 30 && page_count == out.read_dir().unwrap().count(), "{page_count}");

    let output = run(&["man", "--out", out.join("treering.1").to_str().unwrap()]);
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(4) && message.contains("treering.1"), "{message}");
}
