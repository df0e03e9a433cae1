//! Generates the CLI and configuration references from the definitions behind `--help`.

use crate::process::{binary, command};
use crate::reference::assert_generated;
use clap::{Arg, Command, CommandFactory};
use treering_server::command::Program;

fn wrap(paragraph: &str) -> String {
    let mut lines = vec![String::new()];
    for word in paragraph.split_whitespace() {
        let line = lines.last_mut().unwrap();
        match line.len() {
            0 => line.push_str(word),
            length if length + 1 + word.len() <= 100 => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set())
}

fn value_name(arg: &Arg) -> String {
    arg.get_value_names().map_or(arg.get_id().as_str(), |names| names[0].as_str()).to_uppercase()
}

fn spelling(arg: &Arg) -> String {
    let Some(long) = arg.get_long() else { return format!("`{}`", value_name(arg)) };
    let is_optional = arg.get_num_args().is_some_and(|count| count.min_values() == 0);
    let value = if arg.get_action().takes_values() && !is_optional {
        format!(" {}", value_name(arg))
    } else {
        String::new()
    };
    let mut names = vec![format!("`--{long}{value}`")];
    names.extend(arg.get_short().map(|short| format!("`-{short}`")));
    names.extend(arg.get_visible_aliases().iter().flatten().map(|alias| format!("`--{alias}`")));
    names.join(", ")
}

fn description(arg: &Arg) -> String {
    let mut text = arg.get_long_help().or(arg.get_help()).unwrap().to_string();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().map(|value| value.get_name()).collect();
        if !values.is_empty() {
            text += &format!(" [values: {}]", values.join(", "));
        }
        let is_shown = !arg.is_hide_default_value_set();
        if let Some(default) =
            arg.get_default_values().first().filter(|it| is_shown && !it.is_empty())
        {
            text += &format!(" [default: {}]", default.to_string_lossy());
        }
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" [env: `{}`]", variable.to_string_lossy());
    }
    text.replace('\n', " ").replace('|', "\\|")
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String =
        arguments.map(|arg| format!("| {} | {} |\n", spelling(arg), description(arg))).collect();
    if rows.is_empty() {
        rows
    } else {
        format!("| Argument | Description |\n| --- | --- |\n{rows}\n")
    }
}

/// Appends a section for `command` and for each of its subcommands. `shared` has the options that
/// are documented once, at the top of the page.
fn describe(parent: &str, command: &Command, shared: &[&Arg], page: &mut String) {
    // A visible alias is the preferred name of a command that was released under another one.
    let preferred = command.get_visible_aliases().next();
    let name = format!("{parent} {}", preferred.unwrap_or(command.get_name()));
    if !command.is_subcommand_required_set() {
        describe_section(parent, &name, command, shared, page);
    }
    command.get_subcommands().for_each(|child| describe(&name, child, shared, page));
}

fn describe_section(
    parent: &str,
    name: &str,
    command: &Command,
    shared: &[&Arg],
    page: &mut String,
) {
    *page += &format!("### {name}\n\n");
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let summary = about.split("\n\n").next().unwrap();
    *page += &format!("{}\n\n", wrap(&format!("{}.", summary.trim_end_matches('.'))));
    if command.get_visible_aliases().next().is_some() {
        *page += &format!("Also available as `{parent} {}`.\n\n", command.get_name());
    }
    if ["serve", "config"].contains(&command.get_name()) {
        return *page += "Takes the options in [Configuration](configuration.md).\n\n";
    }
    let is_shared = |arg: &Arg| shared.iter().any(|it| description(it) == description(arg));
    list(arguments(command).filter(|arg| !is_shared(arg)), page);
}

/// Appends a list of the arguments. A flag that the page already describes is only named.
fn list<'a>(arguments: impl Iterator<Item = &'a Arg>, page: &mut String) {
    let mut items: Vec<String> = Vec::new();
    let mut repeated: Vec<String> = Vec::new();
    for arg in arguments {
        let item = wrap(&format!("- {}: {}", spelling(arg), description(arg)));
        match arg.get_long() {
            Some(long) if page.contains(&format!("{item}\n")) => {
                repeated.push(format!("`--{long}`"));
            }
            _ => items.push(item),
        }
    }
    if !repeated.is_empty() {
        items.push(wrap(&format!("- As above: {}", repeated.join(", "))));
    }
    if !items.is_empty() {
        *page += &format!("{}\n\n", items.join("\n"));
    }
}

#[test]
fn cli_page_matches_the_commands() {
    let program = Program::command();
    let options_of = |name| arguments(program.find_subcommand(name).unwrap());
    let connection: Vec<&Arg> = options_of("status").filter(|it| it.is_global_set()).collect();
    let is_in = |name, arg: &Arg| options_of(name).any(|it| description(it) == description(arg));
    let is_data_option = |arg: &&Arg| {
        !arg.is_global_set() && ["get", "delete", "scan"].iter().all(|name| is_in(name, arg))
    };
    let data: Vec<&Arg> = options_of("put").filter(is_data_option).collect();

    let mut page = "## Options of all commands that contact a node\n\n".to_owned();
    page += &table(connection.iter().copied());
    page += "## Options of the commands from get to watch\n\n";
    page += &table(data.iter().copied());
    page += "## Commands\n\n";
    let shared = [connection, data].concat();
    for command in program.get_subcommands() {
        describe("treering", command, &shared, &mut page);
    }
    let tool = command(binary("treering-tool")).arg("-h").env("COLUMNS", "100").output().unwrap();
    page += &format!("## treering-tool\n\n```text\n{}```", String::from_utf8(tool.stdout).unwrap());
    assert_generated("docs/reference/cli.md", &page);
}

#[test]
fn configuration_page_matches_the_settings() {
    let program = Program::command();
    let settings = table(arguments(program.find_subcommand("serve").unwrap()));
    assert_generated("docs/reference/configuration.md", &settings);
}
