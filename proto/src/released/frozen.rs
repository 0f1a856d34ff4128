//! Frozen copies of the types of older wire versions, and conversions to and from the current
//! types.
//!
//! A frozen type never changes, because peers of its version depend on its bytes. A current type
//! may change at any time, and `frozen!` then does not compile until it is told how to convert:
//!
//! * For a new field, add it after a `;` in the list of fields, with the value that it has in a
//!   message of the older version.
//! * For a new variant, add an arm to the enum's `else`, with the closest variant of the older
//!   version, or `None` if there is none.
//! * For any other change, declare the type as it was and implement [`Frozen`] for it by hand.

use crate::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, PoolId, RegionId, Revision, SessionId,
    ShardIndex, TableGeneration, TableId,
};

/// A type of an older version.
pub(crate) trait Frozen: Sized {
    /// The corresponding current type.
    type Today;

    /// Converts a current value to the older version. Returns `None` if that cannot express it.
    fn freeze(today: Self::Today) -> Option<Self>;

    /// Converts to the current type. Returns `None` if older peers may not send this value.
    fn today(self) -> Option<Self::Today>;

    /// [`Frozen::freeze`] for each element.
    fn freeze_all(today: Vec<Self::Today>) -> Option<Vec<Self>> {
        today.into_iter().map(Self::freeze).collect()
    }

    /// [`Frozen::today`] for each element.
    fn all_today(frozen: Vec<Self>) -> Option<Vec<Self::Today>> {
        frozen.into_iter().map(Self::today).collect()
    }
}

/// Implements `Frozen` for types that are the same in every version: numbers, strings and ids.
macro_rules! same {
    ($($type:ty),* $(,)?) => {$(
        impl Frozen for $type {
            type Today = Self;

            fn freeze(today: Self) -> Option<Self> {
                Some(today)
            }

            fn today(self) -> Option<Self> {
                Some(self)
            }

            fn freeze_all(today: Vec<Self>) -> Option<Vec<Self>> {
                Some(today)
            }

            fn all_today(frozen: Vec<Self>) -> Option<Vec<Self>> {
                Some(frozen)
            }
        }
    )*};
}

same!(
    bool, u8, u16, u32, u64, i16, i64, f32, f64, String, [u8; 16], [u8; 32]
);
same!(ClusterId, TableId, NodeId, PoolId, RegionId, SessionId);
same!(Incarnation, Generation, TableGeneration);
same!(Epoch, Revision, ShardIndex);

impl<T: Frozen> Frozen for Vec<T> {
    type Today = Vec<T::Today>;

    fn freeze(today: Self::Today) -> Option<Self> {
        T::freeze_all(today)
    }

    fn today(self) -> Option<Self::Today> {
        T::all_today(self)
    }
}

impl<T: Frozen> Frozen for Option<T> {
    type Today = Option<T::Today>;

    fn freeze(today: Self::Today) -> Option<Self> {
        today.map_or(Some(None), |value| T::freeze(value).map(Some))
    }

    fn today(self) -> Option<Self::Today> {
        self.map_or(Some(None), |value| value.today().map(Some))
    }
}

impl<T: Frozen> Frozen for Box<T> {
    type Today = Box<T::Today>;

    fn freeze(today: Self::Today) -> Option<Self> {
        T::freeze(*today).map(Self::new)
    }

    fn today(self) -> Option<Self::Today> {
        (*self).today().map(Box::new)
    }
}

impl<A: Frozen, B: Frozen> Frozen for (A, B) {
    type Today = (A::Today, B::Today);

    fn freeze((a, b): Self::Today) -> Option<Self> {
        Some((A::freeze(a)?, B::freeze(b)?))
    }

    fn today(self) -> Option<Self::Today> {
        Some((self.0.today()?, self.1.today()?))
    }
}

/// Declares frozen types, each with its corresponding current type.
///
/// ```text
/// struct Name = today's type { field: Type, ..; added: value, .. }
/// enum Name = today's type {
///     Unit,
///     Tuple(name: Type),
///     Fields { field: Type, ..; added: value, .. },
///     Closed: whose,          a variant that no client of this version may use
///     Largest: whose[N],      the same; its N words decide the size of the enum's archive
/// } else {
///     pattern => Some(the nearest) or None,
/// }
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
        pub(crate) struct $name { $($(#[$how])* $field: $type),* }

        impl $crate::frozen::Frozen for $name {
            type Today = $today;

            fn freeze(today: $today) -> Option<Self> {
                type Today = $today;
                let Today { $($field,)* .. } = today;
                Some(Self { $($field: $crate::frozen::Frozen::freeze($field)?),* })
            }

            fn today(self) -> Option<$today> {
                type Today = $today;
                let Self { $($field),* } = self;
                Some(Today {
                    $($field: $crate::frozen::Frozen::today($field)?,)*
                    $($($new: $value,)*)?
                })
            }
        }

        frozen! { $($rest)* }
    };
    (
        $(#[$meta:meta])*
        enum $name:ident = $today:ty { $($variants:tt)* } else { $($closed:tt)* }
        $($rest:tt)*
    ) => {
        frozen! { @enum $(#[$meta])* $name = $today { $($variants)* } else { $($closed)* } }
        frozen! { $($rest)* }
    };
    (
        $(#[$meta:meta])*
        enum $name:ident = $today:ty { $($variants:tt)* }
        $($rest:tt)*
    ) => {
        frozen! { @enum $(#[$meta])* $name = $today { $($variants)* } else {} }
        frozen! { $($rest)* }
    };
    (
        @enum $(#[$meta:meta])*
        $name:ident = $today:ty {
            $(
                $variant:ident
                $(: $whose:ident $([$words:literal])?)?
                $(($inner:ident: $inner_type:ty))?
                $({
                    $($(#[$how:meta])* $field:ident: $type:ty),* $(,)?
                    $(; $($new:ident: $value:expr),* $(,)?)?
                })?
            ),* $(,)?
        }
        else { $($pattern:pat => $nearest:expr),* $(,)? }
    ) => {
        $(#[$meta])*
        #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        pub(crate) enum $name {
            $(
                $variant $($(([u64; $words]))?)? $(($inner_type))?
                $({ $($(#[$how])* $field: $type),* })?
            ),*
        }

        impl $crate::frozen::Frozen for $name {
            type Today = $today;

            fn freeze(today: $today) -> Option<Self> {
                type Today = $today;
                match today {
                    $(
                        Today::$variant { $(0: $inner,)? $($($field,)*)? .. } => {
                            frozen!(@open $($whose)?; Self::$variant {
                                $(0: $crate::frozen::Frozen::freeze($inner)?,)?
                                $($($field: $crate::frozen::Frozen::freeze($field)?,)*)?
                            })
                        }
                    )*
                    $($pattern => $nearest,)*
                }
            }

            fn today(self) -> Option<$today> {
                type Today = $today;
                match self {
                    $(
                        Self::$variant { $(0: $inner,)? $($($field,)*)? .. } => {
                            frozen!(@open $($whose)?; Today::$variant {
                                $(0: $crate::frozen::Frozen::today($inner)?,)?
                                $($($field: $crate::frozen::Frozen::today($field)?,)*)?
                                $($($($new: $value,)*)?)?
                            })
                        }
                    )*
                }
            }
        }
    };
    (@open; $message:expr) => { Some($message) };
    (@open $whose:ident; $message:expr) => { None };
}

pub(crate) use frozen;
