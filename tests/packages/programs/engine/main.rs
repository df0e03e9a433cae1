//! Stores a key in the directory that the argument names, reopens it, and prints the value.

use treering_lsm::{Db, Options, Result};

fn main() -> Result<()> {
    let directory = std::env::args().nth(1).expect("the argument is a directory");
    let db = Db::open(&directory, Options::default())?;
    db.put(b"oak", b"600 years")?;
    db.close()?;

    let db = Db::open(&directory, Options::default())?;
    let value = db.get(b"oak")?.expect("the key exists");
    println!("{}", String::from_utf8_lossy(&value));
    db.close()
}
