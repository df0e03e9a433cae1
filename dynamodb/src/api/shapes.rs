//! The parts that the descriptions of tables and streams share.

use super::output::Output;
use crate::model::key::KeySchema;
use crate::model::schema::Stream;

/// Each stream view type, and whether it has old and new images.
pub(super) const VIEW_TYPES: [(&str, [bool; 2]); 4] = [
    ("KEYS_ONLY", [false, false]),
    ("NEW_IMAGE", [false, true]),
    ("OLD_IMAGE", [true, false]),
    ("NEW_AND_OLD_IMAGES", [true, true]),
];

pub(super) fn view_type(stream: Stream) -> &'static str {
    VIEW_TYPES[2 * usize::from(stream.has_old_images) + usize::from(stream.has_new_images)].0
}

/// Writes the member `name` in seconds, if there is a time.
pub(super) fn write_time(output: &mut Output, name: &str, time_ms: Option<u64>) {
    if let Some(time_ms) = time_ms {
        output.name(name).value(time_ms as f64 / 1000.0);
    }
}

pub(super) fn write_key_schema(output: &mut Output, key: &KeySchema) {
    output.name("KeySchema").list(|output| {
        for (position, (attribute, _)) in key.attributes().enumerate() {
            let role = if position < key.hash().len() { "HASH" } else { "RANGE" };
            output.object(|output| {
                output.name("AttributeName").value(&attribute.name);
                output.name("KeyType").value(role);
            });
        }
    });
}
