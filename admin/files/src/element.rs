//! Element types as the formats write them, and which of them rows are made of.

use mneme_proto::schema::Dtype;

use super::Form;

/// A dtype with its names in the formats: npy's `descr`, safetensors' `dtype`. numpy has no names
/// for bf16 and fp8: they are untyped bytes there, and `--dtype` says what they are.
const NAMES: [(Dtype, &str, &str); 7] = [
    (Dtype::F32, "<f4", "F32"),
    (Dtype::F16, "<f2", "F16"),
    (Dtype::Bf16, "<V2", "BF16"),
    (Dtype::F8e4m3, "<V1", "F8_E4M3"),
    (Dtype::F8e5m2, "<V1", "F8_E5M2"),
    (Dtype::I8, "|i1", "I8"),
    (Dtype::U8, "|u1", "U8"),
];

/// What an array's elements are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Element {
    /// A dtype that tables support.
    Row(Dtype),
    /// An integer type that tables do not support.
    Integer {
        /// 2, 4 or 8.
        bytes: u32,
        /// Whether the type is signed. Negative keys are taken as their two's complement.
        signed: bool,
    },
    /// This many untyped bytes.
    Untyped(u32),
    /// f64. Tables do not support it, but vectors are often saved in it by mistake.
    Double,
    /// Strings. In arrays each is padded with zeros to the same length.
    Text {
        /// Bytes of each in an array.
        bytes: u32,
        /// Whether it is numpy's UTF-32 and not UTF-8.
        wide: bool,
    },
    /// Anything else: dates, pickled objects.
    Other,
}

fn names(of: Dtype) -> &'static (Dtype, &'static str, &'static str) {
    let found = NAMES.iter().find(|names| names.0 == of);
    found.expect("NAMES has every dtype: a test counts them")
}

/// npy's `descr` of a dtype.
pub(crate) fn npy_descr(of: Dtype) -> &'static str {
    names(of).1
}

/// Whether npy and npz have a type for a dtype. They hold the others as untyped bytes.
#[must_use]
pub const fn has_npy_type(of: Dtype) -> bool {
    !matches!(of, Dtype::Bf16 | Dtype::F8e4m3 | Dtype::F8e5m2)
}

/// safetensors' word for a dtype.
pub(crate) fn safetensors_word(of: Dtype) -> &'static str {
    names(of).2
}

impl Element {
    /// Whether these are the elements of optimizer state of this form.
    pub fn is_state_of(self, form: Form) -> bool {
        match form {
            Form::Count => matches!(self, Self::Integer { bytes: 4, .. }),
            _ => self == Self::Row(Dtype::F32),
        }
    }

    /// Parses a numpy string type such as `U8` (UTF-32) or `S8` (bytes).
    fn of_npy_text(kind: &str) -> Option<Self> {
        let length = kind.strip_prefix(['U', 'S'])?;
        let wide = kind.starts_with('U');
        let letter_bytes = if wide { 4 } else { 1 };
        let bytes = length.parse::<u32>().ok()?.checked_mul(letter_bytes)?;
        (bytes > 0).then_some(Self::Text { bytes, wide })
    }

    /// i64.
    pub const I64: Self = Self::whole(8, true);

    /// u64.
    pub const U64: Self = Self::whole(8, false);

    const fn whole(bytes: u32, signed: bool) -> Self {
        Self::Integer { bytes, signed }
    }

    /// An integer type's size in bytes and whether it is signed. `None` for other types.
    pub const fn integer(self) -> Option<(u32, bool)> {
        match self {
            Self::Row(Dtype::I8) => Some((1, true)),
            Self::Row(Dtype::U8) => Some((1, false)),
            Self::Integer { bytes, signed } => Some((bytes, signed)),
            _ => None,
        }
    }

    /// Whether an array of this type is a candidate for row values, even if a table cannot store
    /// it. Wider integers qualify only at the size of the dtype `asked`, as they may hold its raw
    /// bits.
    pub fn is_value(self, asked: Option<Dtype>) -> bool {
        match self {
            Self::Row(_) | Self::Untyped(_) | Self::Double => true,
            Self::Integer { bytes, .. } => asked.is_some_and(|asked| asked.bytes() == bytes),
            Self::Other | Self::Text { .. } => false,
        }
    }

    /// The element of an npy `descr`, and whether its bytes are to be swapped.
    pub fn of_npy(descr: &str) -> (Self, bool) {
        let (order, kind) = match descr.split_at_checked(1) {
            Some((order @ ("<" | ">" | "=" | "|"), kind)) => (order, kind),
            _ => return (Self::Other, false),
        };
        let element = match kind {
            "u8" => Self::U64,
            "i8" => Self::I64,
            "u4" => Self::whole(4, false),
            "i4" => Self::whole(4, true),
            "u2" => Self::whole(2, false),
            "i2" => Self::whole(2, true),
            "f8" => Self::Double,
            // `f1` is the name that ml_dtypes gives its fp8.
            "V1" | "f1" => Self::Untyped(1),
            "V2" => Self::Untyped(2),
            "f4" => Self::Row(Dtype::F32),
            "f2" => Self::Row(Dtype::F16),
            "i1" => Self::Row(Dtype::I8),
            "u1" => Self::Row(Dtype::U8),
            _ => Self::of_npy_text(kind).unwrap_or(Self::Other),
        };
        let numbers = !matches!(element, Self::Untyped(_) | Self::Other);
        (element, order == ">" && numbers)
    }

    /// The element of a safetensors `dtype`.
    pub fn of_safetensors(word: &str) -> Self {
        match word {
            "U64" => Self::U64,
            "I64" => Self::I64,
            "U32" => Self::whole(4, false),
            "I32" => Self::whole(4, true),
            "U16" => Self::whole(2, false),
            "I16" => Self::whole(2, true),
            "F64" => Self::Double,
            // This type holds the exponents of microscaled rows. They are only stored, so they
            // count as bytes.
            "F8_E8M0" => Self::Row(Dtype::U8),
            _ => NAMES
                .iter()
                .find(|names| names.2 == word)
                .map_or(Self::Other, |names| Self::Row(names.0)),
        }
    }

    /// The table dtype for these elements. `asked` (`--dtype`) gives the type of untyped bytes. It
    /// also applies to integers, because programs store types that they lack as integers with the
    /// same bits. Nothing is converted.
    ///
    /// # Errors
    /// The elements have no table dtype, or contradict `asked`. The text is meant to follow "its
    /// elements" in a message, and names the type as `written`.
    pub fn row_dtype(self, written: &str, asked: Option<Dtype>) -> Result<Dtype, String> {
        match (self, asked) {
            (Self::Row(found), None) => Ok(found),
            (Self::Row(found), Some(asked)) if found == asked => Ok(found),
            (Self::Row(Dtype::U8), Some(asked)) if asked.bytes() == 1 => Ok(asked),
            (Self::Row(Dtype::I8), Some(asked @ (Dtype::F8e4m3 | Dtype::F8e5m2))) => Ok(asked),
            (Self::Untyped(bytes) | Self::Integer { bytes, .. }, Some(asked))
                if asked.bytes() == bytes =>
            {
                Ok(asked)
            }
            (Self::Row(_) | Self::Untyped(_), Some(asked)) => {
                let asked = asked.word();
                let why = "rows are moved bit for bit, never converted without --cast";
                Err(format!("are {written}, --dtype says {asked}: {why}"))
            }
            (Self::Untyped(bytes), None) => {
                let fitting = Dtype::ALL.into_iter().filter(|d| d.bytes() == bytes);
                let words: Vec<&str> = fitting.map(Dtype::word).collect();
                let words = words.join(" or ");
                Err(format!(
                    "are {written}, bytes without a type: say which by --dtype {words}"
                ))
            }
            // `|O` is npy's type for objects. Other formats have none.
            (Self::Other, _) if written.starts_with("|O") => {
                Err("are pickled Python objects, which are never read: save numbers".into())
            }
            (Self::Integer { bytes: 2, .. }, None) => Err(format!(
                "are {written}; tables take {}: if these are the bits of bf16, say --dtype bf16",
                Dtype::WORDS
            )),
            (Self::Double, _) => Err(format!(
                "are {written}; tables take {}: --cast f32 rounds them",
                Dtype::WORDS
            )),
            (Self::Integer { .. } | Self::Text { .. } | Self::Other, _) => {
                Err(format!("are {written}; tables take {}", Dtype::WORDS))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_dtype_has_names() {
        for dtype in Dtype::ALL {
            let word = safetensors_word(dtype);
            assert_eq!(Element::of_safetensors(word), Element::Row(dtype));
            let (element, swap) = Element::of_npy(npy_descr(dtype));
            assert_eq!(element.row_dtype("x", Some(dtype)), Ok(dtype));
            assert!(!swap);
        }
    }

    #[test]
    fn untyped_bytes_need_a_dtype() {
        let error = Element::Untyped(1)
            .row_dtype("<V1", None)
            .expect_err("untyped");
        assert!(error.contains("--dtype") && error.contains("u8"), "{error}");
        let f32 = Element::of_npy("<f4").0;
        let error = f32.row_dtype("<f4", Some(Dtype::U8)).expect_err("another");
        assert!(error.contains("<f4") && error.contains("u8"), "{error}");
        assert!(Element::of_npy("<u8").0.row_dtype("<u8", None).is_err());
        let error = Element::of_npy("<i2").0.row_dtype("<i2", None);
        assert!(error.is_err_and(|why| why.contains("--dtype bf16")));
        for (descr, asked, taken) in [
            ("<i2", Dtype::Bf16, true),
            ("<u2", Dtype::F16, true),
            ("|i1", Dtype::F8e4m3, true),
            ("<f1", Dtype::F8e5m2, true),
            ("<i4", Dtype::Bf16, false),
            ("|i1", Dtype::U8, false),
            ("<f2", Dtype::Bf16, false),
        ] {
            let found = Element::of_npy(descr).0.row_dtype(descr, Some(asked));
            assert_eq!(found.is_ok(), taken, "{descr} as {asked}");
        }
        for unknown in ["", "f4", "<f16", "<V3", ">V2 ", "é4", "<U0", "<M8[ns]"] {
            assert_eq!(Element::of_npy(unknown).0, Element::Other, "{unknown}");
        }
        assert_eq!(Element::of_npy(">f4"), (f32, true));
        assert_eq!(Element::of_npy(">u8"), (Element::U64, true));
        assert_eq!(Element::of_npy(">i1").0.integer(), Some((1, true)));
        assert_eq!(Element::of_npy("<V2"), (Element::Untyped(2), false));
    }
}
