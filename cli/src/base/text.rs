//! Escaping and alignment of user-supplied text for terminals.

pub use treering_status::text::{Escaped, escape, escape_json, escape_message, is_unprintable};

/// Returns the name of an entry as KEY or KEY/SORT, [escaped](Escaped).
///
/// A slash in the partition key becomes `\/`, so the first bare slash starts the sort key. The
/// result never contains " =", so the first " = " of a line ends it.
pub fn escape_key(key: &[u8], sort: &[u8]) -> String {
    let key = escape(key).to_string().replace('/', r"\/");
    let separator = if sort.is_empty() { "" } else { "/" };
    format!("{key}{separator}{}", escape(sort)).replace(" =", r" \x3d")
}

/// Returns a count with its noun, such as "1 row" or "2 entries".
pub fn counted(count: u64, noun: &str) -> String {
    match noun {
        _ if count == 1 => format!("1 {noun}"),
        "entry" => format!("{count} entries"),
        _ => format!("{count} {noun}s"),
    }
}

/// Returns one line for each row of escaped cells, with 2 spaces between the columns.
pub fn align_columns<const N: usize>(rows: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| {
            // Format widths are limited to 16 bits, and names are not.
            cell.clone() + &" ".repeat(width - cell.chars().count() + 2)
        });
        cells.collect::<String>().trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}
