//! The options for reading a file, and the choice of its values' type.

use std::ops::Deref;
use std::path::Path;

use mneme_proto::schema::{Dtype, KeyType, Plane};

use crate::columns::{KeysFrom, Request};
use crate::element::Element;
use crate::rows::{Body, KeySource, Keys, Selection};
use crate::{Column, FileError, Form, RowFile, Spool};

/// Which rows, keys and types to read from a file.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// The array or column that holds the rows. With `None` the file must hold exactly one, or one
    /// for each of `planes`.
    pub tensor: Option<&'a str>,
    /// A second array. Each of its rows is appended to the same row of `tensor`.
    pub beside: Option<&'a str>,
    /// The target table's planes, if it has several.
    pub planes: Option<&'a [Plane]>,
    /// The dtype of untyped bytes.
    pub dtype: Option<Dtype>,
    /// Where the keys are looked for.
    pub keys: KeysFrom<'a>,
    /// The table's key type, if it is known.
    pub key_type: Option<KeyType>,
    /// The dtype that the planes are converted to.
    pub cast: Option<Dtype>,
    /// Whether planes of f64 become f32 without `cast`.
    pub cast_doubles: bool,
    /// The dtype for numbers in text if neither `cast` nor `dtype` is set. The default is f32. It
    /// is also that of untyped bytes, if npy has no type for it.
    pub text_dtype: Option<Dtype>,
    /// Optimizer state that is read behind each row.
    pub state: &'a [Column],
}

impl Wanted<'_> {
    /// Returns the dtype and form in which to read such elements: see [`Element::row_dtype`].
    pub(crate) fn plane_of(
        &self,
        element: Element,
        written: &str,
        asked: Option<Dtype>,
    ) -> Result<(Dtype, Form), String> {
        match element {
            Element::Double if self.cast.is_some() || self.cast_doubles => {
                Ok((Dtype::F32, Form::Double))
            }
            _ => Ok((element.row_dtype(written, asked)?, Form::Plain)),
        }
    }
}

/// A [`Wanted`] with further options. Make one with `From`, then set its fields.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct ReadOptions<'a> {
    /// The rows, keys and types that are wanted.
    pub wanted: Wanted<'a>,
    /// The value columns, in order. `emb_*` stands for all that start with `emb_`.
    pub values: &'a [String],
    /// Whether rows with a null or an unreadable cell are left out. Otherwise they are refused.
    pub skip_bad_rows: bool,
    /// The elements in a row of the table, if it exists.
    pub dim: Option<u32>,
    /// The names that the table has for these elements.
    pub columns: &'a [String],
    /// Whether floats of a table's dtypes are only checked against `cast`, and read as they are.
    #[doc(hidden)]
    pub defers_cast: bool,
    /// The planes of a file that does not show any, because it has no rows. Without them such a
    /// file is refused.
    #[doc(hidden)]
    pub planes_of_empty: Option<&'a [Plane]>,
}

impl ReadOptions<'_> {
    /// The result of reading a file without rows. Without known planes, it is an error with the
    /// text `why`.
    pub(crate) fn empty_file(&self, path: &Path, why: &str) -> Result<RowFile, FileError> {
        let planes = self
            .planes_of_empty
            .ok_or_else(|| FileError::unsuitable(path, why))?;
        Ok(RowFile {
            path: path.to_owned(),
            rows: 0,
            columns: planes.iter().map(Column::of_plane).collect(),
            keys: Keys {
                source: KeySource::Read(Spool::new(self.key_type.unwrap_or_default())),
                column: None,
            },
            selection: Selection::default(),
            body: Body::Positioned(Vec::new()),
        })
    }
}

impl<'a> From<Wanted<'a>> for ReadOptions<'a> {
    fn from(wanted: Wanted<'a>) -> Self {
        Self {
            wanted,
            ..Self::default()
        }
    }
}

impl<'a> Deref for ReadOptions<'a> {
    type Target = Wanted<'a>;

    fn deref(&self) -> &Wanted<'a> {
        &self.wanted
    }
}

/// A column that is part of a plane.
pub(crate) struct PlaneColumn<'a> {
    pub name: &'a str,
    pub element: Element,
    /// The element type as the format names it.
    pub written: &'a str,
    pub is_list: bool,
}

impl<'a> ReadOptions<'a> {
    pub(crate) fn request(&self) -> Request<'a> {
        Request {
            keys: self.keys,
            key_type: self.key_type,
            values: self.values,
            tensor: self.wanted.tensor,
            planes: self.wanted.planes.unwrap_or_default(),
            dim: self.dim,
            columns: self.columns,
            keys_by_position: false,
        }
    }

    /// Chooses one dtype and form for the columns `members`. If all have the same storable type,
    /// they are read unchanged. Other integers and mixed types are read as f64 and then rounded,
    /// like numbers in text.
    pub(crate) fn plane_of_all(
        &self,
        members: &[PlaneColumn<'_>],
    ) -> Result<(Dtype, Form), String> {
        let about = |member: &PlaneColumn<'_>, why| {
            format!("column '{}' has elements that {why}", member.name)
        };
        let alone = |member: &PlaneColumn<'_>| {
            self.plane_of(member.element, member.written, self.dtype)
                .map_err(|why| about(member, why))
        };
        let first = &members[0];
        let is_storable =
            !matches!(first.element, Element::Integer { .. }) || first.element.is_value(self.dtype);
        if is_storable && members.iter().all(|member| member.element == first.element) {
            return alone(first);
        }
        for member in members {
            match member.element {
                // A list of integers may hold the bits of floats, or token ids.
                Element::Integer { .. } if member.is_list && self.cast.is_none() => {
                    let why = alone(member).err().unwrap_or_default();
                    return Err(format!("{why}; --cast f32 converts them"));
                }
                Element::Integer { .. }
                | Element::Row(Dtype::F32 | Dtype::F16 | Dtype::I8 | Dtype::U8) => (),
                Element::Double => {
                    alone(member).map_err(|why| why + ", and --values leaves columns out")?;
                }
                _ => {
                    let why = format!("are {}, and do not mix with others", member.written);
                    return Err(about(member, why));
                }
            }
        }
        Element::Row(Dtype::F32)
            .row_dtype("converted to f32", self.dtype)
            .map_err(|why| about(first, why))?;
        Ok((Dtype::F32, Form::Double))
    }
}
