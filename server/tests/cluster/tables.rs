//! Imports and exports of ordinary tables, and the names of entries in the output of commands.

use super::node::NodeProcess;
use std::cell::Cell;
use std::collections::BTreeSet;

/// A node with a directory for files. Each import gets a keyspace of its own.
struct Tables {
    node: NodeProcess,
    directory: tempfile::TempDir,
    import_count: Cell<u32>,
}

impl Tables {
    fn start() -> Tables {
        let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
        Tables { node, directory, import_count: Cell::new(0) }
    }

    /// Runs a command on the latest keyspace. Returns its output, or its errors if it fails.
    fn run(&self, arguments: &str) -> Result<String, String> {
        let mut command = self.node.program();
        command.current_dir(self.directory.path()).args(arguments.split_whitespace());
        let keyspace = format!("t{}", self.import_count.get());
        let output = command.args(["-k", &keyspace, "--node", &self.node.client_address]).output();
        let (output, text) = (output.unwrap(), |bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Imports `input` from the file that the arguments start with.
    fn try_import(&self, arguments: &str, input: impl AsRef<[u8]>) -> Result<String, String> {
        let file = arguments.split(' ').next().unwrap();
        std::fs::write(self.directory.path().join(file), input).unwrap();
        self.run(&format!("import {arguments}"))
    }

    #[track_caller]
    fn import(&self, arguments: &str, input: &str) {
        self.import_count.set(self.import_count.get() + 1);
        let keyspace = format!("t{}", self.import_count.get());
        self.node.cli_ok(&["keyspace", "create", &keyspace, "--tablets", "1"]);
        self.try_import(arguments, input).unwrap();
    }

    #[track_caller]
    fn get(&self, key: &str) -> String {
        self.run(&format!("get --raw {key}")).unwrap()
    }

    #[track_caller]
    fn export_csv(&self, flags: &str) -> String {
        self.run(&format!("export --table --format csv {flags}")).unwrap()
    }
}

/// Returns the header and the other lines, whose order an export does not keep.
fn lines(table: &str) -> (Option<&str>, BTreeSet<&str>) {
    (table.lines().next(), table.lines().skip(1).collect())
}

#[test]
fn csv_table_comes_back_with_its_columns_and_cells() {
    let tables = Tables::start();
    let users = "id,name,email\n1,Ada,ada@example.org\n007,\"Bond, \"\"J\"\"\",\n";
    tables.import("users.csv --key-column id", users);
    assert_eq!(tables.get("1"), r#"{"id":"1","name":"Ada","email":"ada@example.org"}"#);
    assert_eq!(lines(&tables.export_csv("")), lines(users));
    for table in [
        "zip,ID,ttl,sort,value,escaped\n00123,123456789012345678901,-1.50,+1 555-0100,'é🌲,yes\n",
        "id,note,size\n1,\"a\r\nb\\\",1.7E+12\n",
        "\"id\",\" a \"\n\"1\",\" b \"\n",
        "id\n1\n",
    ] {
        tables.import("t.csv --key-column id", table);
        assert_eq!(tables.export_csv(""), table);
    }
    let saved = "\u{feff}Orders\r\n\r\nday;id;sum\r\nb;1;2,5\r\n;;\r\na;1;3\r\n";
    tables.import("t.csv --key-column id --sort-column day", saved);
    assert_eq!(tables.export_csv("--delimiter ;"), "day;id;sum\na;1;3\nb;1;2,5\n");

    let formulas = "id,=a,b,c\n@x,=SUM(A1),'q,x;=1\n";
    tables.import("t.csv --key-column id", formulas);
    let escaped = tables.export_csv("");
    assert_eq!(escaped, "id,'=a,b,c,treering_escaped\n'@x,'=SUM(A1),''q,base64:eDs9MQ==,yes\n");
    tables.import("t.csv --key-column id", &escaped);
    assert_eq!(tables.export_csv("--no-escape --key-column id"), formulas);
}

#[test]
fn json_rows_and_values_are_stored_as_written() {
    let tables = Tables::start();
    let rows = concat!(
        r#"{"id":123456789012345678901,"at":1,"z":1.10,"a":{"b": [1e400]}}"#,
        "\n",
        r#"{"at":2,"id":123456789012345678901,"z":null,"new":"\u00e9"}"#,
        "\n"
    );
    tables.import("t.jsonl --key-column id --sort-column at", rows);
    assert_eq!(tables.run("export --table").unwrap(), rows);
    let csv = "id,at,z,a,new\n123456789012345678901,1,1.10,\"{\"\"b\"\": [1e400]}\",\n\
        123456789012345678901,2,,,é\n";
    assert_eq!(tables.export_csv(""), csv);

    tables.import("t.jsonl", r#"{"key":7,"value":{"z":0.10,"a":true}}"#);
    assert_eq!(tables.get("7"), r#"{"z":0.10,"a":true}"#);
    assert_eq!(tables.export_csv("--key-column id"), "id,z,a\n7,0.10,true\n");
    assert!(tables.run("export --key-column z").unwrap_err().contains("is not its key"));
    tables.run("put a/b text").unwrap();
    let error = tables.run("export out.csv --table").unwrap_err();
    assert!(error.contains("`import --table`"), "{error}");
    assert!(error.contains(r"`a\/b` does not fit a table: its value is not a JSON"), "{error}");
    assert!(!tables.directory.path().join("out.csv").exists());
}

#[test]
fn lists_of_entries_keep_their_meaning_and_doubtful_tables_are_refused() {
    let tables = Tables::start();
    for (arguments, input, value) in [
        ("t.csv", "id,value,ttl\n1,oak,600\n", "oak"),
        ("t.csv", "sorted by,id\nid,value\n1,oak\n", "oak"),
        ("t.csv --ignore-unknown", "id,value,age\n1,oak,600\n", "oak"),
        ("t.jsonl", r#"{"id":"1","value":"oak","ttl":6e2}"#, "oak"),
        ("t.csv --table", "id,value\n1,oak\n", r#"{"id":"1","value":"oak"}"#),
    ] {
        tables.import(&format!("{arguments} --key-column id"), input);
        assert_eq!(tables.get("1"), value, "{input}");
    }
    for (arguments, input, expected) in [
        ("t.csv", &b"uid,name\n1,a\n"[..], "with the column `id`"),
        ("t.csv", b"id,a,a\n", "line 1: the column `a` appears twice"),
        ("t.csv", b"id,caf\xe9\n", "is not UTF-8"),
        ("t.csv", b"id,a,b\n1,x,y,\n", "line 2: the row `1,x,y,` has 4 cells"),
        ("t.csv", b",id,a\n0,1,x\n", "line 2: `0` is in column 1, which has no name"),
        ("t.csv", b"id,a\n1.7E+12,x\n", "line 2: id `1.7E+12` looks like"),
        ("t.csv", b"\xff\xfei\0d\0\n\0a\0\n\0\0\xdcb\0\n\0", "line 3: cannot read the input"),
        ("t.jsonl", b"{\"id\":1,\"a\":1}\n{\"a\":2}", "line 2: the row has no `id`"),
        ("t.jsonl", br#"{"id":1.0,"a":1}"#, "must be a string or an integer"),
        ("t.jsonl --from-line 2", b"{\"id\":1,\"value\":1}\n{\"id\":2}", "has no `value`"),
    ] {
        let error = tables.try_import(&format!("{arguments} --key-column id"), input).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let error = tables.try_import("t.csv", "id,name\n1,a\n").unwrap_err();
    assert!(error.contains("name its key with --key-column"), "{error}");
}

#[test]
fn different_entries_never_print_the_same() {
    let tables = Tables::start();
    tables.import("t.csv", "key,sort,value\na/b,,v\na,b,v\na\\,b,v\na/,b,v\na,/b,v\na = v,,v\n");
    let expected = [r"a\/b", "a/b", r"a\\/b", r"a\//b", "a//b", r"a \x3d v"];
    let printed = tables.run("scan").unwrap();
    let keys = printed.lines().map(|line| line.split_once(" = ").unwrap().0);
    assert_eq!(BTreeSet::from_iter(keys), expected.into());
    assert_eq!(tables.run("scan 612f --hex").unwrap(), "612f/62 = 76\n");
    assert!(tables.run("get a/b --sort c").unwrap_err().contains(r"a\/b/c"));
}
