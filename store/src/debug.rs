//! Debug output that leaves out what is secret or long.

/// Implements `Debug` for a struct, with only the listed fields.
#[doc(hidden)]
#[macro_export]
macro_rules! shows {
    ($type:ident { $($field:ident),* }) => {
        impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let mut shown = f.debug_struct(stringify!($type));
                $(shown.field(stringify!($field), &self.$field);)*
                shown.finish_non_exhaustive()
            }
        }
    };
}
pub(crate) use shows;
