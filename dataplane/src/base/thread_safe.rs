//! Shortens the compiler's proofs that futures are `Send`.

/// Implements `Send` and `Sync` for a struct, and checks that all of its fields have both.
///
/// The compiler would derive the same implementations. However, it would do so again for every
/// await in every `async_trait` method that holds the struct, through all nested types. For the
/// largest structs of the server, that doubles the time of type checking.
#[macro_export]
macro_rules! thread_safe {
    ($name:ident { $($field:ident),* $(,)? }) => {
        const _: fn(&$name) = |$name { $($field),* }| {
            fn check(_: &(impl Send + Sync)) {}
            $(check($field);)*
        };
        // SAFETY: the exhaustive pattern above proves that every field is `Send` and `Sync`.
        unsafe impl Send for $name {}
        // SAFETY: as above.
        unsafe impl Sync for $name {}
    };
}

pub use thread_safe;
