//! Parses and formats sizes.

/// Parses a size such as `2GiB` into bytes. Units are case-insensitive and always binary, so `2g`
/// and `2GB` mean the same. Returns `None` if the text is invalid or the size overflows.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digit_count =
        text.find(|character: char| !character.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..digit_count].parse().ok()?;
    let shift = match text[digit_count..].trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return None,
    };
    number.checked_mul(1 << shift)
}

/// Parses a positive size for a flag, or returns advice for the user.
pub fn parse_size(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).filter(|it| *it > 0).ok_or("use a whole number above 0: 500MiB or 16GiB")
}

/// Formats a size in its largest fitting unit, such as "1.5 GiB".
pub fn format_bytes(count: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut size, mut unit) = (count as f64, 0);
    while size >= 1024.0 && unit + 1 < units.len() {
        (size, unit) = (size / 1024.0, unit + 1);
    }
    if unit == 0 { format!("{count} B") } else { format!("{size:.1} {}", units[unit]) }
}
