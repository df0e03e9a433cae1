//! `treering` and `treering-tool` accept every released command, flag and flag value.
//!
//! Each released form is run with `--help` appended. The program then parses the arguments and
//! executes nothing. This accepts a flag that has become a hidden alias.

use crate::lists::{Lines, assert_kept, released};
use crate::process::{is_built, output, program};

/// The contents of the help of a command and its subcommands.
#[derive(Default)]
struct Help {
    /// Argument lists that the program accepts.
    forms: Lines,
    /// Environment variables and default values.
    attributes: Lines,
}

/// Returns a valid value for an argument with this placeholder. A positional one has no `flag`.
fn sample(flag: &str, placeholder: &str) -> &'static str {
    match placeholder.trim_matches(['<', '>', '[', ']', '.']) {
        "IP:PORT" | "HOST:PORT" => "127.46.83.9:1",
        "IP" => "127.46.83.9",
        "INSECURE" | "LOG_JSON" | "BALANCE" | "AUTO_SPLIT" => "true",
        "DURATION" => "2h",
        "TIME" => "2026-05-01T14:30:00Z",
        "START" => "now",
        "MODE" => "on",
        "SIZE" => "1GiB",
        "FILTER" => "info",
        "SECONDS" if flag != "--retry-for" => "1.5",
        "NUMBER" if flag == "--nodes" => "2",
        "CHARACTER" => ";",
        "INDEX/COUNT" => "1/4",
        "FORMAT" => "csv",
        "ACTION" => "trim",
        "SHELL" => "bash",
        "RIGHTS" => "read",
        "LEVEL" => "one",
        _ => "16",
    }
}

/// Returns the text of a `[name: text]` annotation.
fn annotation<'a>(entry: &'a str, name: &str) -> Option<&'a str> {
    Some(entry.split_once(&format!("[{name}: "))?.1.split_once(']')?.0)
}

/// Returns the possible values that an entry lists.
fn choices(entry: &str) -> Vec<String> {
    let entry = entry.split_whitespace().collect::<Vec<_>>().join(" ");
    let list = annotation(&entry, "possible values").into_iter();
    list.flat_map(|it| it.split(", ")).map(str::to_owned).collect()
}

/// Returns the entries under `heading`, each joined into one line.
fn section(help: &str, heading: &str) -> Vec<String> {
    let lines = help.lines().skip_while(|line| *line != heading).skip(1);
    let mut entries: Vec<String> = Vec::new();
    for line in lines.take_while(|line| line.is_empty() || line.starts_with(' ')) {
        let text = line.trim_start();
        match (line.len() - text.len(), entries.last_mut()) {
            (2 | 6, _) => entries.push(format!("{text} ")),
            (_, Some(entry)) => *entry += &format!(" {text}"),
            (_, None) => {}
        }
    }
    entries
}

impl Help {
    fn read(&mut self, name: &str, path: &[&str]) {
        let help = output(program(name).args(path).arg("-h"));
        let command = path.join(" ");
        let mut add_form =
            |form: &str| self.forms.insert(format!("{command} {form}").trim().into());
        let arguments = section(&help, "Arguments:");
        let samples = arguments.iter().map(|it| sample("", it.split(' ').next().unwrap()));
        add_form(&samples.collect::<Vec<_>>().join(" "));
        for choice in arguments.first().map(|it| choices(it)).unwrap_or_default() {
            add_form(&choice);
        }
        for entry in section(&help, "Options:") {
            let title = entry.split("  ").next().unwrap().split([' ', ',']);
            let (flags, values): (Vec<_>, Vec<_>) =
                title.filter(|it| !it.is_empty()).partition(|it| it.starts_with('-'));
            for flag in &flags {
                match values.first() {
                    Some(value) => add_form(&format!("{flag} {}", sample(flag, value))),
                    None => add_form(flag),
                };
                if values.first().is_some_and(|value| value.starts_with('[')) {
                    add_form(flag);
                }
                for choice in choices(&entry) {
                    add_form(&format!("{flag} {choice}"));
                }
            }
            // The settings test covers the variables and defaults of `serve` and `config`.
            if !matches!(path, ["serve" | "config"]) {
                let entry = entry.split_whitespace().collect::<Vec<_>>().join(" ");
                if let Some(variable) = annotation(&entry, "env") {
                    let variable = variable.trim_end_matches('=');
                    self.attributes.insert(format!("{command} reads {variable}"));
                }
                // A default with spaces is prose, and an empty one is the same as none.
                let default = annotation(&entry, "default");
                if let Some(value) = default.filter(|it| !it.contains(' ') && *it != "\"\"") {
                    let flag = flags.last().unwrap();
                    self.attributes.insert(format!("{command} {flag} defaults to {value}"));
                }
            }
        }
        for entry in section(&help, "Commands:") {
            let subcommand = entry.split(' ').next().unwrap();
            if subcommand != "help" {
                self.read(name, &[path, &[subcommand]].concat());
            }
        }
    }
}

fn assert_command_line_is_kept(name: &str) {
    let mut help = Help::default();
    help.read(name, &[]);
    let run = |form: &str| program(name).args(form.split_whitespace()).arg("--help").output();
    let is_accepted = |form: &str| run(form).unwrap().status.success();
    assert!(!is_accepted("scan --no-such-flag"), "--help hides unknown flags");
    assert!(!is_accepted("scan --limit many"), "--help hides invalid values");
    let forms = released(&format!("{name}-arguments"), || help.forms);
    let rejected: Vec<_> = forms.iter().filter(|form| !is_accepted(form)).collect();
    assert!(rejected.is_empty(), "{name} rejects released arguments: {rejected:#?}");
    // A keyspace without `--tablets` now splits, so it needs no spare tablets from the start.
    if name == "treering" {
        help.attributes.insert("keyspace create --tablets defaults to 256".to_owned());
    }
    assert_kept(&format!("{name}-defaults"), &help.attributes);
}

#[test]
fn treering_accepts_released_arguments() {
    assert_command_line_is_kept("treering");
}

#[test]
fn treering_tool_accepts_released_arguments() {
    if is_built("treering-tool") {
        assert_command_line_is_kept("treering-tool");
    }
}
