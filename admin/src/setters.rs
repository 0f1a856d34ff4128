//! The builder methods that only store their argument.

/// Turns `pub fn seal(bool);` into `pub fn seal(self, seal: bool) -> Self`, which sets the field
/// `seal`. With `in base` before the semicolon it sets `base.seal`. The argument is converted to
/// the field's type with `Into`.
macro_rules! setters {
    ($($(#[$doc:meta])* pub fn $name:ident($type:ty) $(in $($part:ident).+)?;)*) => {$(
        $(#[$doc])*
        pub fn $name(mut self, $name: $type) -> Self {
            self$($(.$part)+)?.$name = $name.into();
            self
        }
    )*};
}

pub(crate) use setters;
