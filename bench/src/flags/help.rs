//! Builds the `--help` text, which lists the benchmarks and then the flags by group.

use super::table::{Flags, Kind, TABLE};
use super::unsupported::{FIXED_VALUE_FLAGS, IGNORED_FLAGS};
use crate::benchmarks::BENCHMARKS;
use std::fmt::Write;

/// The column at which help text wraps.
const WIDTH: usize = 100;

/// Returns the complete `--help` text.
pub(crate) fn help() -> String {
    let mut text = String::from(
        "db_bench: benchmarks Treering with the flags, keys and output of RocksDB's db_bench.\n\
         \n\
         usage: db_bench [--flag=value | --flag value | --flag | --noflag]...\n\
         example: db_bench --benchmarks=fillrandom,readrandom --num=5000000 --bloom_bits=10\n\
         \n\
         Benchmarks\n",
    );
    for name in BENCHMARKS {
        write_entry(&mut text, name.name, name.help);
    }
    let defaults = Flags::default();
    let mut group = "";
    for flag in TABLE {
        if flag.group != group {
            group = flag.group;
            let _ = write!(text, "\n{group}\n");
        }
        let default = defaults.text(flag.name).unwrap_or_default();
        let title = match (flag.kind, default.as_str()) {
            (Kind::Bool, "false") => format!("--{}", flag.name),
            (Kind::Bool, _) => format!("--no{}", flag.name),
            (_, "") => format!("--{}=", flag.name),
            _ if flag.name == "benchmarks" => "--benchmarks=".to_owned(),
            _ => format!("--{}={default}", flag.name),
        };
        write_entry(&mut text, &title, flag.help);
    }
    let write_flag_list = |text: &mut String, title: &str, list: Vec<&str>| {
        let _ = write!(text, "\n{title}\n");
        wrap(text, 2, 2, &list.join(" "));
    };
    let fixed: Vec<String> =
        FIXED_VALUE_FLAGS.iter().map(|(name, _, value)| format!("{name}={value}")).collect();
    write_flag_list(
        &mut text,
        "Flags of RocksDB that are accepted but ignored",
        IGNORED_FLAGS.iter().map(|(name, _)| *name).collect(),
    );
    write_flag_list(
        &mut text,
        "Flags of RocksDB that accept only the value shown",
        fixed.iter().map(String::as_str).collect(),
    );
    text.push_str(
        "\nThe values shown are the defaults. Unknown flags are an error unless listed in \
         --undefok=a,b.\n",
    );
    text
}

fn write_entry(text: &mut String, title: &str, help: &str) {
    const HELP_COLUMN: usize = 36;
    let _ = write!(text, "  {title}");
    let title_width = title.len() + 2;
    if title_width + 1 > HELP_COLUMN {
        text.push('\n');
        wrap(text, HELP_COLUMN, HELP_COLUMN, help);
    } else {
        let _ = write!(text, "{:1$}", "", HELP_COLUMN - title_width);
        wrap(text, 0, HELP_COLUMN, help);
    }
}

/// Appends `words`, wrapped at `WIDTH`. The first line is indented by `first_indent` spaces and the
/// following lines by `indent`.
fn wrap(text: &mut String, first_indent: usize, indent: usize, words: &str) {
    let _ = write!(text, "{:1$}", "", first_indent);
    let mut column = indent;
    for (i, word) in words.split(' ').enumerate() {
        if i > 0 && column + 1 + word.len() > WIDTH {
            let _ = write!(text, "\n{:1$}", "", indent);
            column = indent;
        } else if i > 0 {
            text.push(' ');
            column += 1;
        }
        text.push_str(word);
        column += word.len();
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    #[test]
    fn help_lists_every_flag_within_line_width() {
        let text = super::help();
        for flag in super::TABLE {
            assert!(text.contains(flag.name), "{}", flag.name);
        }
        let longest = text.lines().map(str::len).max();
        assert!(longest <= Some(super::WIDTH + 2), "{longest:?}");
    }
}
