//! Formats the local time in the two formats that RocksDB prints.

use std::time::{SystemTime, UNIX_EPOCH};

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
const DAYS: [&str; 7] = ["Sun", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat"];

fn now() -> libc::tm {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    let seconds = seconds as libc::time_t;
    // SAFETY: an all-zero `tm` is valid, and `localtime_r` writes only to the `tm` passed to it.
    unsafe {
        let mut time: libc::tm = std::mem::zeroed();
        libc::localtime_r(&seconds, &mut time);
        time
    }
}

/// Returns the current time in `ctime` format, such as `Fri Nov 20 12:23:12 2026`.
pub(crate) fn date() -> String {
    let time = now();
    let name =
        |names: &[&'static str], index: i32| names.get(index as usize).copied().unwrap_or("");
    format!(
        "{} {} {:2} {:02}:{:02}:{:02} {}",
        name(&DAYS, time.tm_wday),
        name(&MONTHS, time.tm_mon),
        time.tm_mday,
        time.tm_hour,
        time.tm_min,
        time.tm_sec,
        time.tm_year + 1900
    )
}

/// Returns the timestamp for a status line, such as `2026/11/20-12:23:12 `. It ends with a space.
pub(crate) fn timestamp() -> String {
    let time = now();
    format!(
        "{:04}/{:02}/{:02}-{:02}:{:02}:{:02} ",
        time.tm_year + 1900,
        time.tm_mon + 1,
        time.tm_mday,
        time.tm_hour,
        time.tm_min,
        time.tm_sec
    )
}
