//! The arrays of a call, in GPU memory, and their checks.

use crate::abi::{self, Number};
use crate::error::{GpuError, require};
use crate::source::Plan;

/// The ids of one source. They have an outer axis, and may have an inner one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Ids {
    address: u64,
    id_bytes: u8,
    outer: usize,
    inner: usize,
    stride: usize,
    last: Option<usize>,
    group: usize,
}

impl Ids {
    /// Leaves a source out of a lookup.
    pub const NONE: Self = Self::i64(0, 0);

    /// `count` adjacent ids of 64 bits, or as many entries of the outer axis.
    pub const fn i64(address: u64, count: usize) -> Self {
        Self {
            address,
            id_bytes: 8,
            outer: count,
            inner: 1,
            stride: 1,
            last: None,
            group: 1,
        }
    }

    /// Like [`Ids::i64`], for ids of 32 bits.
    pub const fn i32(address: u64, count: usize) -> Self {
        Self {
            id_bytes: 4,
            ..Self::i64(address, count)
        }
    }

    /// Gives each entry of the outer axis `length` adjacent ids. The entries begin `stride` ids
    /// apart. For an Engram layer, each entry is a text.
    pub const fn inner(mut self, length: usize, stride: usize) -> Self {
        self.inner = length;
        self.stride = stride;
        self
    }

    /// Gives rows only to the last tokens of each text. The earlier ones are their context.
    pub const fn last(mut self, tokens: usize) -> Self {
        self.last = Some(tokens);
        self
    }

    /// Makes one unit of a [`Count`] stand for several entries, where several axes were folded.
    pub const fn group(mut self, entries: usize) -> Self {
        self.group = entries;
        self
    }

    pub(crate) fn input(&self, plan: &Plan) -> Result<abi::Input, GpuError> {
        require!(
            self.last.is_none() || plan.hash.is_some(),
            "last needs an Engram layer"
        );
        let inner = self.inner.min(self.last.unwrap_or(usize::MAX));
        let (ids, heads) = (self.outer.saturating_mul(inner), plan.source.heads as usize);
        let most = plan.keys_max / heads;
        require!(
            ids <= most,
            "{ids} ids are more than this lookup's max_ids of {most}: make a larger one"
        );
        if ids == 0 {
            return Ok(abi::Input::default());
        }
        check_address("the ids", self.address, self.id_bytes.into())?;
        let (Ok(stride), Ok(group @ 1..)) = (self.stride.try_into(), self.group.try_into()) else {
            return Err(GpuError::Invalid(
                "the ids are too far apart: make them contiguous".into(),
            ));
        };
        let context = self.inner - inner;
        Ok(abi::Input {
            ids: self.address + context as u64 * u64::from(self.id_bytes),
            stride,
            inner: inner as u32,
            keys: (ids * heads) as u32,
            group,
            past: context.min(u8::MAX.into()) as u8,
            id_bytes: self.id_bytes,
        })
    }
}

/// A number in GPU memory that says how many entries of the ids' outer axis are looked up. The
/// other ids are not read, and their rows are zeros. It is for graphs of a padded batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Count {
    /// The address of an `i32`.
    I32(u64),
    /// The address of an `i64`.
    I64(u64),
}

impl Count {
    /// Its address and its size.
    pub(crate) fn checked(self) -> Result<(u64, u32), GpuError> {
        let (address, bytes) = match self {
            Self::I32(address) => (address, 4),
            Self::I64(address) => (address, 8),
        };
        check_address("the count", address, bytes.into()).map(|()| (address, bytes))
    }
}

/// What an output gets of each row.
///
/// The three floats have one element for each value. They are possible for rows of one plane, for
/// quantized rows, and for rows with the planes `weight` and `scale`, whose values are their
/// products. A value is computed in f32, and rounded to the nearest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Form {
    /// Values as f32.
    F32,
    /// Values as f16.
    F16,
    /// Values as bf16.
    Bf16,
    /// The stored bytes, as a pull gives them.
    Stored,
    /// The stored bytes of the first plane.
    FirstPlane,
    /// The stored bytes of all later planes.
    OtherPlanes,
}

impl Form {
    /// The bytes of a row, and their alignment. `None` if the rows do not have this form.
    pub(crate) fn row_bytes(self, plan: &Plan) -> Option<(u32, u32)> {
        let source = &plan.source;
        let (count, size) = match self {
            Self::F32 => (source.dim, 4),
            Self::F16 | Self::Bf16 => (source.dim, 2),
            Self::Stored => (source.row_bytes, 1),
            Self::FirstPlane => (source.first_plane_bytes, 1),
            Self::OtherPlanes => (source.row_bytes - source.first_plane_bytes, 1),
        };
        (count > 0).then_some((count * size, size))
    }
}

// The kernel numbers the forms alike, and takes a float's form for its number.
const _: () = assert!(Form::Bf16 as u16 == Number::Bf16 as u16 && Form::Stored as u16 == 3);

/// Where the rows of one source go, in the order of its ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Out {
    pub(crate) source: usize,
    address: u64,
    form: Form,
    strides: Option<[usize; 2]>,
}

impl Out {
    /// Adjacent rows of the source with this index.
    pub const fn new(source: usize, address: u64, form: Form) -> Self {
        Self {
            source,
            address,
            form,
            strides: None,
        }
    }

    /// Sets the bytes between the rows of adjacent entries of the ids' outer and inner axis. For an
    /// Engram layer, the axes are tokens and heads.
    pub const fn strides(mut self, outer: usize, inner: usize) -> Self {
        self.strides = Some([outer, inner]);
        self
    }

    /// `None` if the source has no ids.
    pub(crate) fn output(
        &self,
        plan: &Plan,
        input: &abi::Input,
    ) -> Result<Option<abi::Output>, GpuError> {
        let Some((row_bytes, alignment)) = self.form.row_bytes(plan) else {
            let (source, form) = (self.source, self.form);
            let why = format!(
                "the planes of source {source} have no form {form:?}: take their stored bytes"
            );
            return Err(GpuError::Invalid(why));
        };
        if input.keys == 0 {
            return Ok(None);
        }
        let inner = if plan.hash.is_some() {
            plan.source.heads
        } else {
            input.inner
        };
        let packed = [inner as usize * row_bytes as usize, row_bytes as usize];
        let [outer_stride, inner_stride] = self.strides.unwrap_or(packed).map(|own| own as u64);
        check_address("the output", self.address, alignment.into())?;
        require!(
            (outer_stride | inner_stride).is_multiple_of(alignment.into())
                && inner_stride < 1 << 32,
            "the output's strides must be multiples of {alignment}, and the inner one below 4 GiB"
        );
        let axes = [
            (input.keys > inner, outer_stride),
            (inner > 1, inner_stride),
        ];
        require!(
            !(axes.iter()).any(|&(is_used, stride)| is_used && stride < row_bytes.into()),
            "the output's rows would overlap: give strides of at least {row_bytes} B"
        );
        let is_stored =
            plan.source.scale == Number::Absent as u32 && plan.source.code == self.form as u32;
        let is_copy = is_stored && alignment > 1;
        Ok(Some(abi::Output {
            address: self.address,
            outer_stride,
            inner_stride: inner_stride as u32,
            inner,
            words: plan.source.words,
            source: self.source as u16,
            form: if is_copy { Form::Stored } else { self.form } as u16,
        }))
    }
}

/// A wrong address would end the CUDA context.
fn check_address(what: &str, address: u64, alignment: u64) -> Result<(), GpuError> {
    require!(
        address != 0 && address.is_multiple_of(alignment),
        "the address of {what} is {address:#x}: give GPU memory that is aligned to {alignment} B"
    );
    Ok(())
}
