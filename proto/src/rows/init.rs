//! How new rows are made.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::serializable;

use crate::schema_error::SchemaError;

/// The initial value of a new row: a pure function of the seed, the table id and the key.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum Initializer {
    /// All zeros.
    Zeros,
    /// Every element the same.
    Constant(f32),
    /// Uniform in `[low, high)`.
    Uniform {
        /// Lower bound.
        low: f32,
        /// Upper bound.
        high: f32,
    },
    /// Normal.
    Normal {
        /// Mean.
        mean: f32,
        /// Standard deviation.
        std: f32,
    },
}

impl std::fmt::Display for Initializer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Zeros => f.write_str("zeros"),
            Self::Constant(v) => write!(f, "constant:{v}"),
            Self::Uniform { low, high } => write!(f, "uniform:{low}:{high}"),
            Self::Normal { mean, std } => write!(f, "normal:{mean}:{std}"),
        }
    }
}

impl std::str::FromStr for Initializer {
    type Err = SchemaError;

    fn from_str(text: &str) -> Result<Self, SchemaError> {
        let bad = |why: String| SchemaError::new("init", format!("'{text}': {why}"));
        let number = |name: &str, word: &str| match word.parse::<f32>() {
            Ok(value) if value.is_finite() => Ok(value),
            Ok(value) => Err(bad(format!("{name} is {value}: it must be finite"))),
            Err(_) => Err(bad(format!("{name} is '{word}': it must be a number"))),
        };
        let parts: Vec<&str> = text.split(':').collect();
        match parts[..] {
            ["zeros"] => Ok(Self::Zeros),
            ["constant", v] => Ok(Self::Constant(number("the constant", v)?)),
            ["uniform", a, b] => {
                let low = number("the lower bound", a)?;
                let high = number("the upper bound", b)?;
                if low < high {
                    return Ok(Self::Uniform { low, high });
                }
                let why = format!("the lower bound {low} is not below the upper bound {high}");
                Err(bad(why))
            }
            ["normal", m, s] => {
                let mean = number("the mean", m)?;
                let std = number("the deviation", s)?;
                if std >= 0.0 {
                    return Ok(Self::Normal { mean, std });
                }
                Err(bad(format!("the deviation {std} is negative")))
            }
            _ => {
                let why = "use zeros, constant:V, uniform:A:B or normal:MEAN:STD";
                Err(bad(why.into()))
            }
        }
    }
}

impl Initializer {
    /// Applies the checks of the command-line parser to a value that was built in another way.
    ///
    /// # Errors
    /// [`SchemaError`] if a number is not finite, the bounds are not ascending, or the deviation is
    /// negative.
    pub fn validate(&self) -> Result<(), SchemaError> {
        self.to_string().parse::<Self>().map(|_| ())
    }

    /// The largest magnitude that an element of a new row can have.
    #[must_use]
    pub fn magnitude(&self) -> f32 {
        /// The most extreme draw, of probability 2^-54, is within 8.3 standard deviations.
        const DEVIATIONS: f32 = 8.3;
        match *self {
            Self::Zeros => 0.0,
            Self::Constant(value) => value.abs(),
            Self::Uniform { low, high } => low.abs().max(high.abs()),
            Self::Normal { mean, std } => mean.abs() + DEVIATIONS * std,
        }
    }
}
