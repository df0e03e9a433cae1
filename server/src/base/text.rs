//! Escaping of user-supplied text for terminals and logs.

pub use treering_status::text::{Escaped, escape, escape_json, escape_message, is_unprintable};
