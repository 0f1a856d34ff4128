//! How a momentum is archived, together with the mark of `step=catch_up` that it carries.

use rkyv::rancor::{Fallible, ResultExt, Source};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive as _, Archived, Place};

use super::{join, split};
use crate::tags::CatchesUp;

/// Archives an optimizer's momentum as a plain number, and the mark of `step=catch_up` within it as
/// a tagged field. An older client then sees a rule that it knows.
#[derive(Debug)]
pub struct Momentum;

impl ArchiveWith<f64> for Momentum {
    type Archived = Archived<f64>;
    type Resolver = ();

    fn resolve_with(field: &f64, (): (), out: Place<Self::Archived>) {
        split(*field).0.resolve((), out);
    }
}

impl<S: Fallible<Error: Source> + ?Sized> SerializeWith<f64, S> for Momentum {
    fn serialize_with(field: &f64, _: &mut S) -> Result<(), S::Error> {
        CatchesUp::put(&split(*field).1).into_error()
    }
}

impl<D: Fallible<Error: Source> + ?Sized> DeserializeWith<Archived<f64>, f64, D> for Momentum {
    fn deserialize_with(field: &Archived<f64>, _: &mut D) -> Result<f64, D::Error> {
        let catches_up = CatchesUp::take().into_error()?;
        Ok(join(field.to_native(), catches_up))
    }
}
