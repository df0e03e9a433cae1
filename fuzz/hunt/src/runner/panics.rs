//! Turns panics into test failures. A panic on a case's own thread is caught, and panics on all
//! threads are counted.

use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

static HOOK: Once = Once::new();
static PANIC_COUNT: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Runs `body` and converts a panic into an error with the panic's location and message.
pub fn catch_panic<T>(body: impl FnOnce() -> T) -> Result<T, String> {
    HOOK.call_once(|| {
        std::panic::set_hook(Box::new(|info| {
            PANIC_COUNT.fetch_add(1, Ordering::SeqCst);
            let location_text =
                info.location().map_or(String::new(), |location| location.to_string());
            let _ignored = LOCATION.try_with(|cell| cell.replace(location_text));
        }));
    });
    catch_unwind(AssertUnwindSafe(body)).map_err(|payload| {
        let location = LOCATION.with(|cell| cell.take());
        format!("panic at {location}: {}", panic_message(&*payload))
    })
}

/// Returns the number of panics on all threads since the first call to [`catch_panic`].
pub fn count() -> u64 {
    PANIC_COUNT.load(Ordering::SeqCst)
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_default()
}
