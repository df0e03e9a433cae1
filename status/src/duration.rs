//! Parses and formats durations.

const UNITS: [(&str, u32); 4] = [("s", 1), ("m", 60), ("h", 3600), ("d", 86_400)];

/// Parses a duration such as `15m` into seconds, or returns advice for the user.
pub fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    let parse = |(unit, seconds): (&str, u32)| {
        text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(seconds)
    };
    UNITS.into_iter().find_map(parse).ok_or("use a whole number and a unit: 30s, 15m, 2h or 1d")
}

/// Formats a duration without rounding, as [`parse_seconds`] accepts it.
pub fn format_exact(seconds: u64) -> String {
    let mut units = UNITS.into_iter().map(|(unit, size)| (unit, u64::from(size)));
    let (unit, size) = units.rfind(|it| seconds.is_multiple_of(it.1)).unwrap_or(("s", 1));
    format!("{}{unit}", seconds / size)
}

/// Formats a duration in its largest fitting unit, such as "5 min".
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86400),
    }
}
