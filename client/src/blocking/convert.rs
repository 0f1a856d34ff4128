//! Turns the handles that async methods return into blocking ones.

use std::sync::Arc;

use super::{Driver, Scan};

/// An async handle, or a return value that contains some.
pub(crate) trait IntoBlocking {
    type Blocking;

    fn into_blocking(self, driver: &Arc<Driver>) -> Self::Blocking;
}

/// For handles that need only the driver, and a blocking form of their `table` if they have one.
macro_rules! with_driver {
    ($($handle:ident $(with $table:ident)?),*) => {$(
        impl IntoBlocking for crate::$handle {
            type Blocking = super::$handle;

            fn into_blocking(self, driver: &Arc<Driver>) -> Self::Blocking {
                super::$handle {
                    $($table: self.$table().clone().into_blocking(driver),)?
                    inner: self,
                    driver: driver.clone(),
                }
            }
        }
    )*};
}

with_driver!(Bundle, BundleVersion, Loader, Table, Cache with table, Engram with table);

impl IntoBlocking for crate::Scan {
    type Blocking = Scan;

    fn into_blocking(self, driver: &Arc<Driver>) -> Self::Blocking {
        Scan {
            failed: false,
            inner: self,
            driver: driver.clone(),
        }
    }
}

impl<T: IntoBlocking, E> IntoBlocking for Result<T, E> {
    type Blocking = Result<T::Blocking, E>;

    fn into_blocking(self, driver: &Arc<Driver>) -> Self::Blocking {
        self.map(|value| value.into_blocking(driver))
    }
}

impl<T: IntoBlocking> IntoBlocking for Vec<T> {
    type Blocking = Vec<T::Blocking>;

    fn into_blocking(self, driver: &Arc<Driver>) -> Self::Blocking {
        Vec::from_iter(self.into_iter().map(|item| item.into_blocking(driver)))
    }
}

impl<T: IntoBlocking, Report> IntoBlocking for (T, Report) {
    type Blocking = (T::Blocking, Report);

    fn into_blocking(self, driver: &Arc<Driver>) -> Self::Blocking {
        (self.0.into_blocking(driver), self.1)
    }
}
