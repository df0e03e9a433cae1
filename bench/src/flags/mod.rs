//! Parses the command line using gflags syntax.
//!
//! - A flag is written `--name=value` or `--name value`, with one or two dashes.
//! - A boolean flag is also written `--name` or `--noname`.
//! - `--` ends the flags.
//! - `--undefok` lists unknown flags to tolerate.
//! - `--flagfile` reads more flags from a file, one per line.
//!
//! A later flag overrides an earlier one. Each error is a single line that names the flag.

mod blobs;
mod help;
mod settings;
mod table;
mod unsupported;

pub(crate) use blobs::Separation;
pub(crate) use help::help;
pub(crate) use settings::{Codec, EngineSettings, Filter, IoBackend, Settings};
pub(crate) use table::{Flags, TABLE};

use crate::suggest::{hint, nearest};
use std::collections::BTreeSet;
use table::Kind;
use unsupported::{FIXED_VALUE_FLAGS, IGNORED_FLAGS};

/// Maximum nesting depth of `--flagfile`.
const FLAGFILE_DEPTH_MAX: usize = 8;

/// The parsed command line, before validation.
#[derive(Debug)]
pub(crate) struct CommandLine {
    pub(crate) flags: Flags,
    /// Names of the implemented flags that were set explicitly.
    pub(crate) explicit: BTreeSet<String>,
    /// Names of the flags that were set but are ignored.
    pub(crate) ignored: BTreeSet<String>,
    pub(crate) wants_help: bool,
    pub(crate) wants_version: bool,
}

struct Parser {
    command_line: CommandLine,
    undefok: BTreeSet<String>,
    /// Unknown flags. They are checked after parsing, because `--undefok` may follow them.
    unknown: Vec<String>,
}

/// Parses the arguments that follow the program name.
///
/// # Errors
/// Returns a one-line message if a flag is unknown or has an invalid value.
pub(crate) fn parse(arguments: impl IntoIterator<Item = String>) -> Result<CommandLine, String> {
    let mut parser = Parser {
        command_line: CommandLine {
            flags: Flags::default(),
            explicit: BTreeSet::new(),
            ignored: BTreeSet::new(),
            wants_help: false,
            wants_version: false,
        },
        undefok: BTreeSet::new(),
        unknown: Vec::new(),
    };
    parser.parse_arguments(arguments.into_iter().collect(), 0)?;
    let undefok = std::mem::take(&mut parser.undefok);
    let is_allowed = |name: &str| {
        undefok.contains(name) || name.strip_prefix("no").is_some_and(|name| undefok.contains(name))
    };
    match parser.unknown.iter().find(|name| !is_allowed(name)) {
        Some(name) => {
            let known_names = TABLE.iter().map(|flag| flag.name);
            let known_names = known_names.chain(IGNORED_FLAGS.iter().map(|(name, _)| *name));
            let known_names = known_names.chain(FIXED_VALUE_FLAGS.iter().map(|(name, _, _)| *name));
            Err(format!("--{name}: unknown flag; {}", hint(nearest(name, known_names), "--")))
        }
        None => Ok(parser.command_line),
    }
}

fn kind_of(name: &str) -> Option<Kind> {
    let implemented = TABLE.iter().find(|flag| flag.name == name).map(|flag| flag.kind);
    let ignored = || IGNORED_FLAGS.iter().find(|flag| flag.0 == name).map(|flag| flag.1);
    let fixed = || FIXED_VALUE_FLAGS.iter().find(|flag| flag.0 == name).map(|flag| flag.1);
    implemented.or_else(ignored).or_else(fixed)
}

impl Parser {
    fn parse_arguments(&mut self, arguments: Vec<String>, depth: usize) -> Result<(), String> {
        let mut arguments = arguments.into_iter().peekable();
        while let Some(argument) = arguments.next() {
            let Some(body) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'))
            else {
                return Err(format!("{argument:?}: not a flag; flags begin with --, see --help"));
            };
            if body.is_empty() {
                break;
            }
            let (name, mut value) = match body.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (body, None),
            };
            let kind = kind_of(name);
            let takes_value = matches!(name, "undefok" | "flagfile")
                || kind.is_some_and(|kind| kind != Kind::Bool);
            if value.is_none() && takes_value {
                value = arguments.next();
                if value.is_none() {
                    return Err(format!("--{name}: missing value"));
                }
            }
            // Consume the value of an unknown flag written as `--name value`, so that `--undefok`
            // covers both arguments.
            if value.is_none() && kind.is_none() && !Parser::is_known_switch(name) {
                arguments.next_if(|next| !next.starts_with('-'));
            }
            self.apply_flag(name, kind, value, depth)?;
        }
        Ok(())
    }

    fn is_known_switch(name: &str) -> bool {
        matches!(name, "help" | "helpfull" | "h" | "version")
            || name.strip_prefix("no").is_some_and(|name| kind_of(name) == Some(Kind::Bool))
    }

    fn apply_flag(
        &mut self,
        name: &str,
        kind: Option<Kind>,
        value: Option<String>,
        depth: usize,
    ) -> Result<(), String> {
        match (name, kind) {
            ("help" | "helpfull" | "h", _) => self.command_line.wants_help = true,
            ("version", _) => self.command_line.wants_version = true,
            ("undefok", _) => {
                let names = value.unwrap_or_default();
                self.undefok.extend(names.split(',').map(|name| name.trim().to_owned()));
            }
            ("flagfile", _) => self.read_flagfile(&value.unwrap_or_default(), depth)?,
            (_, Some(_)) => self.set(name, &value.unwrap_or_else(|| "true".to_owned()))?,
            (_, None) => match name.strip_prefix("no") {
                Some(flag_name) if kind_of(flag_name) == Some(Kind::Bool) && value.is_none() => {
                    self.set(flag_name, "false")?;
                }
                _ => self.unknown.push(name.to_owned()),
            },
        }
        Ok(())
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        if let Some(result) = self.command_line.flags.set(name, value) {
            result.map_err(|reason| format!("--{name}={value}: {reason}"))?;
            self.command_line.explicit.insert(name.to_owned());
        } else if let Some((_, kind, allowed_value)) =
            FIXED_VALUE_FLAGS.iter().find(|flag| flag.0 == name)
        {
            if !values_equal(*kind, value, allowed_value) {
                return Err(match *allowed_value {
                    "" => format!("--{name}={value}: not supported by Treering; remove the flag"),
                    allowed_value => format!(
                        "--{name}={value}: Treering supports only the value {allowed_value}"
                    ),
                });
            }
        } else {
            self.command_line.ignored.insert(name.to_owned());
        }
        Ok(())
    }

    fn read_flagfile(&mut self, path: &str, depth: usize) -> Result<(), String> {
        if depth == FLAGFILE_DEPTH_MAX {
            return Err(format!("--flagfile={path}: flag files are nested more than {depth} deep"));
        }
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("--flagfile={path}: cannot read the file: {error}"))?;
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        self.parse_arguments(lines.map(str::to_owned).collect(), depth + 1)
    }
}

/// Returns true if both strings parse to the same value of type `kind`. For example, `0` equals
/// `false` as a boolean and `1` equals `1.0` as a number.
fn values_equal(kind: Kind, text: &str, other: &str) -> bool {
    use table::FlagValue;
    let boolean = |text: &str| <bool as FlagValue>::parse(text).ok();
    let number = |text: &str| <f64 as FlagValue>::parse(text).ok();
    match kind {
        Kind::Bool => boolean(text).is_some() && boolean(text) == boolean(other),
        Kind::Integer | Kind::Float => number(text).is_some() && number(text) == number(other),
        Kind::Text => text == other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<CommandLine, String> {
        parse(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn all_gflags_syntaxes_are_accepted() {
        for line in ["--num=5", "-num=5", "--num 5", "-num 5", "--num=7 --num=0x5"] {
            assert_eq!(parse_line(line).unwrap().flags.num, 5, "{line}");
        }
        for line in ["--sync", "-sync", "--sync=1", "--sync=true", "--nosync --sync=yes"] {
            assert!(parse_line(line).unwrap().flags.sync, "{line}");
        }
        assert!(!parse_line("--nosync").unwrap().flags.sync);
        assert!(!parse_line("--noprogress_reports").unwrap().flags.progress_reports);
        assert_eq!(parse_line("--reads -1").unwrap().flags.reads, -1);
        assert_eq!(parse_line("--num=5 -- --num=6").unwrap().flags.num, 5);
        assert!(parse_line("--help").unwrap().wants_help);
    }

    #[test]
    fn unknown_flag_error_suggests_nearest_name() {
        let error = parse_line("--bloom_bit=10").unwrap_err();
        assert_eq!(error, "--bloom_bit: unknown flag; did you mean --bloom_bits?");
        let error = parse_line("--zzzzqqq=10").unwrap_err();
        assert_eq!(error, "--zzzzqqq: unknown flag; see --help");
        assert!(parse_line("10").unwrap_err().contains("not a flag"));
    }

    #[test]
    fn undefok_covers_names_before_and_after_it() {
        assert!(parse_line("--shiny=1 --undefok=shiny,other --noother").is_ok());
        assert!(
            parse_line("--undefok shiny --shiny 7 --num=3").is_ok_and(|line| line.flags.num == 3)
        );
        assert!(parse_line("--undefok=shiny --other").is_err());
    }

    #[test]
    fn fixed_value_flags_reject_other_values() {
        assert!(
            parse_line("--compaction_style=0 --nouse_blob_db --inplace_update_support=0").is_ok()
        );
        let error = parse_line("--compaction_style=1").unwrap_err();
        assert_eq!(error, "--compaction_style=1: Treering supports only the value 0");
        assert!(parse_line("--use_uint64_comparator").is_err());
        let line =
            parse_line("--cache_numshardbits=6 --memtablerep=skip_list --num_levels -1").unwrap();
        let names: Vec<&str> = line.ignored.iter().map(String::as_str).collect();
        assert_eq!(names, ["cache_numshardbits", "memtablerep", "num_levels"]);
    }

    #[test]
    fn invalid_value_error_names_flag_and_reason() {
        assert_eq!(parse_line("--num=many").unwrap_err(), "--num=many: not an integer");
        assert_eq!(parse_line("--num").unwrap_err(), "--num: missing value");
        assert!(parse_line("--sync=maybe").unwrap_err().contains("not a boolean"));
    }

    #[test]
    fn recursive_flagfile_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("flags");
        std::fs::write(&path, format!("# loop\n--num=9\n--flagfile={}\n", path.display())).unwrap();
        let line = format!("--flagfile={}", path.display());
        assert!(parse([line.clone()]).unwrap_err().contains("nested more than"));
        std::fs::write(&path, "--num=9\n\n--sync\n").unwrap();
        assert!(parse([line]).is_ok_and(|line| line.flags.num == 9 && line.flags.sync));
    }
}
