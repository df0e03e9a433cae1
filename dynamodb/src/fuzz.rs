//! Entry points for the fuzz targets. Each panics if an invariant is violated.

use crate::base::codec::{decode, encode};
use crate::base::host::Right;
use crate::base::input::Json;
use crate::gateway::{AccessKey, Call, Gateway, Keys};
use crate::testing::{MemoryHost, caller};
use crate::value::{ITEM_BYTES_MAX, Item, Number, StoredItem};
use bigdecimal::BigDecimal;
use http::request::Parts;
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};

thread_local! {
    static RUNTIME: Runtime =
        Builder::new_current_thread().enable_time().build().expect("it needs no I/O to start");
}

/// A node in memory, without maintenance, whose clock is stopped.
pub struct Node(Arc<MemoryHost>);

impl Default for Node {
    fn default() -> Node {
        Node(Arc::new(MemoryHost::stopped()))
    }
}

impl Node {
    /// Returns an independent copy.
    pub fn fork(&self) -> Node {
        Node(Arc::new(MemoryHost::clone(&self.0)))
    }

    /// Returns whether both nodes store the same entries. This is much cheaper than two scans.
    pub fn has_same_entries(&self, other: &Node) -> bool {
        self.0.has_same_entries(&other.0)
    }

    /// Serves a request without authentication.
    pub fn serve(&self, head: &Parts, body: &[u8]) -> http::Response<Vec<u8>> {
        let gateway = Gateway::new(self.0.clone());
        gateway.respond(match gateway.begin(head, None) {
            Ok(call) => {
                RUNTIME.with(|it| it.block_on(gateway.execute(&call, body, caller(0).meter)))
            }
            Err(reply) => reply,
        })
    }
}

struct SameSecret<'a>(&'a str);

impl Keys for SameSecret<'_> {
    fn find(&self, _: &str, _: &str) -> Option<AccessKey> {
        Some(AccessKey::new(self.0.into(), Some(Right::Admin)))
    }
}

/// Returns whether a request has a valid signature, if every access key has this secret.
pub fn is_signed(head: &Parts, body: &[u8], secret: &str, now_ms: u64) -> bool {
    Call::parse(head, Some(&SameSecret(secret)), now_ms).and_then(|it| it.verify(body)).is_ok()
}

/// Returns whether `text` is an item, which must then round-trip through each of its encodings.
pub fn check_item(text: &str) -> bool {
    // A request has checked the syntax before it parses an item.
    let Ok(item) = Json(text).object().and_then(|_| Item::parse(Json(text))) else { return false };
    let stored = StoredItem::new(&item);
    assert!(stored.size() == item.size() && item.size() <= ITEM_BYTES_MAX);
    let json = str::from_utf8(stored.json()).expect("the output is not UTF-8");
    serde_json::from_str::<serde_json::Value>(json).expect("the output is not JSON");
    for copy in [stored.decode(), Item::parse(Json(json)), decode(&encode(&item))] {
        assert_eq!(copy.as_ref(), Ok(&item));
    }
    let keeps = |name: &str| name < "m";
    assert_eq!(stored.decode_only(keeps), Ok(item.filtered(keeps)));
    true
}

/// Returns whether both texts are numbers. Their values, order and sum must then agree with `f64`
/// and [`BigDecimal`].
pub fn check_numbers(texts: [&str; 2]) -> bool {
    let exact = |it: &Number| it.to_string().parse::<BigDecimal>().expect("the output is invalid");
    let parse = |text: &str| {
        let (number, mut ordered) = (Number::parse(text).ok()?, Vec::new());
        assert_eq!(Number::parse(&number.to_string()).as_ref(), Ok(&number));
        assert_eq!(number.to_string().parse::<f64>(), text.parse());
        number.put_ordered(&mut ordered);
        Some((number, ordered))
    };
    let [Some((one, one_key)), Some((other, other_key))] = texts.map(parse) else { return false };
    assert_eq!([one.cmp(&other), one_key.cmp(&other_key)], [exact(&one).cmp(&exact(&other)); 2]);
    if let Ok(sum) = one.plus(&other) {
        assert_eq!(exact(&sum), exact(&one) + exact(&other));
        assert_eq!(sum.minus(&other), Ok(one));
    }
    true
}
