//! The builder methods that only store their argument.

/// Turns `pub fn seal(bool);` into `pub fn seal(self, seal: bool) -> Self`, which sets the field
/// `seal`. The argument may be an `impl Into` of the field's type.
macro_rules! setters {
    ($($(#[$doc:meta])* pub fn $name:ident($type:ty);)*) => {$(
        $(#[$doc])*
        pub fn $name(mut self, $name: $type) -> Self {
            self.$name = $name.into();
            self
        }
    )*};
}

pub(crate) use setters;
