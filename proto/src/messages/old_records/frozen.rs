//! The macro that declares a stored type as it was, with its conversion to the current type.
//!
//! A frozen type never changes, because files hold its bytes. If the current type gains a field,
//! `frozen!` does not compile until that field has the value that it takes in an old record.

use crate::ids::{Epoch, Incarnation, NodeId, Revision, TableGeneration, TableId};

/// A type of an older format.
pub(super) trait Frozen {
    /// The corresponding current type.
    type Today;

    fn today(self) -> Self::Today;
}

/// Implements `Frozen` for types that are the same in every format: numbers, strings and ids.
macro_rules! same {
    ($($type:ty),*) => {$(
        impl Frozen for $type {
            type Today = Self;

            fn today(self) -> Self {
                self
            }
        }
    )*};
}

same!(bool, u32, u64, i16, i64, f32, f64, String);
same!(
    TableId,
    NodeId,
    Incarnation,
    TableGeneration,
    Epoch,
    Revision
);

impl<T: Frozen> Frozen for Vec<T> {
    type Today = Vec<T::Today>;

    fn today(self) -> Self::Today {
        self.into_iter().map(T::today).collect()
    }
}

impl<T: Frozen> Frozen for Option<T> {
    type Today = Option<T::Today>;

    fn today(self) -> Self::Today {
        self.map(T::today)
    }
}

impl<T: Frozen> Frozen for Box<T> {
    type Today = Box<T::Today>;

    fn today(self) -> Self::Today {
        Box::new((*self).today())
    }
}

/// Declares frozen types, each with its corresponding current type.
///
/// ```text
/// struct Name = today's type { field: Type, ..; added: value, .. }
/// enum Name = today's type { Unit, Tuple(name: Type), Fields { field: Type, .. } }
/// ```
macro_rules! frozen {
    () => {};
    (
        $(#[$meta:meta])*
        struct $name:ident = $today:ty {
            $($(#[$how:meta])* $field:ident: $type:ty),* $(,)?
            $(; $($new:ident: $value:expr),* $(,)?)?
        }
        $($rest:tt)*
    ) => {
        $(#[$meta])*
        #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        pub(super) struct $name { $($(#[$how])* $field: $type),* }

        impl Frozen for $name {
            type Today = $today;

            fn today(self) -> $today {
                Self::Today { $($field: self.$field.today(),)* $($($new: $value,)*)? }
            }
        }

        frozen! { $($rest)* }
    };
    (
        $(#[$meta:meta])*
        enum $name:ident = $today:ty {
            $(
                $variant:ident
                $(($inner:ident: $inner_type:ty))?
                $({ $($(#[$how:meta])* $field:ident: $type:ty),* $(,)? })?
            ),* $(,)?
        }
        $($rest:tt)*
    ) => {
        $(#[$meta])*
        #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        pub(super) enum $name {
            $($variant $(($inner_type))? $({ $($(#[$how])* $field: $type),* })?),*
        }

        impl Frozen for $name {
            type Today = $today;

            fn today(self) -> $today {
                type Today = $today;
                match self {$(
                    Self::$variant { $(0: $inner,)? $($($field,)*)? } => Today::$variant {
                        $(0: $inner.today(),)? $($($field: $field.today(),)*)?
                    },
                )*}
            }
        }

        frozen! { $($rest)* }
    };
}

pub(super) use frozen;
