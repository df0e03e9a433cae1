//! Runs the `console` blocks of the getting-started page on real nodes.

use crate::process::Shell;
use treering_workspace_tests::{read, repository};

#[test]
fn getting_started_commands_print_what_the_page_shows() {
    let shell = Shell::new(0);
    let page = read(&repository().join("docs/getting-started.md"));
    let page = page.replace("127.0.0.1", &shell.host);
    let mut command_count = 0;
    for block in page.split("```console").skip(1) {
        let (block, _) = block.split_once("\n```").unwrap();
        for step in block.split("\n$ ").skip(1) {
            let (command, expected) = step.split_once('\n').unwrap_or((step, ""));
            let output = shell.run(command);
            // A step that shows no output only has to succeed. "..." stands for the remainder.
            let matches = match expected.strip_suffix("...") {
                Some(start) => output.starts_with(start),
                None => expected.is_empty() || output.trim_end() == expected,
            };
            assert!(matches, "`{command}` printed:\n{output}\nThe page shows:\n{expected}");
            command_count += 1;
        }
    }
    assert!(command_count > 15, "only {command_count} commands found");
}
