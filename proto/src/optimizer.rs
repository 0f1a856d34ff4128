//! Optimizers and their options: names, defaults, bounds, and what state each keeps per row.
//!
//! The node implements the update rules. Options are stored as f64, and the node rounds to f32 only
//! where a formula says so: `1 - beta2` computed from an f32 beta is off by hundreds of ulps.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::serializable;

use crate::schema_error::SchemaError;

/// The source of Adam's step number.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq)]
#[serde(rename_all = "snake_case")]
pub enum StepBy {
    /// Each row counts its own steps, in its state.
    Row,
    /// The caller sends the step number with each push.
    Caller,
}

/// The position of eps in Adam's formula.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq)]
#[serde(rename_all = "snake_case")]
pub enum EpsForm {
    /// `lr * m^ / (sqrt(v^) + eps)`.
    Standard,
    /// `lr * sqrt(c2) / c1 * m / (sqrt(v) + eps)`, as in torch.optim.SparseAdam.
    TorchSparse,
}

/// What weight decay acts on.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq)]
#[serde(rename_all = "snake_case")]
pub enum Decay {
    /// The gradient: `g += weight_decay * w`.
    L2,
    /// The row: `w *= 1 - lr * weight_decay`.
    Decoupled,
}

/// Options of adam and adamw.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Adam {
    /// Learning rate.
    pub lr: f64,
    /// The decay rate of the first moment.
    pub beta1: f64,
    /// The decay rate of the second moment.
    pub beta2: f64,
    /// Added to the square root in the denominator.
    pub eps: f64,
    /// Weight decay, on rows in the push only.
    pub weight_decay: f64,
    /// The source of the step number.
    pub step: StepBy,
    /// The position of eps in the formula.
    pub eps_form: EpsForm,
}

/// The optimizer that a node runs on pushed gradients. Its arithmetic is f32.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq)]
#[serde(rename_all = "snake_case", tag = "name")]
pub enum Optimizer {
    /// None: assign, add and delete only; a gradient is refused.
    None,
    /// Stochastic gradient descent: `g += weight_decay * w; m = momentum * m + g; w -= lr * m`
    /// (without momentum `w -= lr * g`).
    Sgd {
        /// Learning rate.
        lr: f64,
        /// Momentum; 0 keeps no state.
        momentum: f64,
        /// L2 weight decay, on rows in the push only.
        weight_decay: f64,
    },
    /// Duchi et al. 2011: `acc += g^2; w -= lr * g / (sqrt(acc) + eps)`.
    Adagrad {
        /// Learning rate.
        lr: f64,
        /// Added to the square root in the denominator.
        eps: f64,
        /// The accumulator of a new row.
        acc0: f64,
    },
    /// One accumulator a row: `acc += mean(g^2); w -= lr / (sqrt(acc) + eps) * g`.
    RowwiseAdagrad {
        /// Learning rate.
        lr: f64,
        /// Added to the square root in the denominator.
        eps: f64,
        /// The accumulator of a new row.
        acc0: f64,
        /// Weight decay, on rows in the push only.
        weight_decay: f64,
        /// Whether the weight decay is L2 or decoupled.
        decay: Decay,
    },
    /// Kingma and Ba 2015, with L2 weight decay.
    Adam(Adam),
    /// Loshchilov and Hutter 2019: adam with decoupled weight decay.
    #[serde(rename = "adamw")]
    AdamW(Adam),
    /// McMahan et al. 2013, per coordinate, with the paper's l2 and beta.
    Ftrl {
        /// Learning rate.
        lr: f64,
        /// L1 regularisation.
        l1: f64,
        /// L2 regularisation.
        l2: f64,
        /// Added to the square root of the accumulator.
        beta: f64,
        /// The accumulator of a new row.
        n0: f64,
    },
}

/// The effective value of an option.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
#[serde(untagged)]
pub enum OptionValue {
    /// A number.
    Number(f64),
    /// One of a few words.
    Word(&'static str),
}

impl std::fmt::Display for OptionValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Number(value) => {
                let text = format!("{value:?}");
                f.write_str(text.strip_suffix(".0").unwrap_or(&text))
            }
            Self::Word(word) => f.write_str(word),
        }
    }
}

/// One part of a row's optimizer state. Parts are stored in order, with 4 B per element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatePart {
    /// The part's name in JSON.
    pub name: &'static str,
    /// The number of elements.
    pub elements: u32,
    /// Whether the elements are u32 counts instead of f32.
    pub count: bool,
}

/// An option that can be set.
enum Field<'a> {
    Number(&'a mut f64),
    Step(&'a mut StepBy),
    EpsForm(&'a mut EpsForm),
    Decay(&'a mut Decay),
}

impl Optimizer {
    /// Every optimizer with its default options.
    pub const DEFAULTS: [Self; 7] = [
        Self::None,
        Self::sgd(0.01),
        Self::adagrad(0.01),
        Self::rowwise_adagrad(0.01),
        Self::adam(0.01),
        Self::adamw(0.01),
        Self::ftrl(0.01),
    ];

    /// [`Optimizer::Sgd`] without momentum and weight decay. This and the other constructors give
    /// all options but the learning rate their defaults; [`Optimizer::set`] changes them.
    #[must_use]
    pub const fn sgd(lr: f64) -> Self {
        Self::Sgd {
            lr,
            momentum: 0.0,
            weight_decay: 0.0,
        }
    }

    /// [`Optimizer::Adagrad`].
    #[must_use]
    pub const fn adagrad(lr: f64) -> Self {
        Self::Adagrad {
            lr,
            eps: 1e-10,
            acc0: 0.0,
        }
    }

    /// [`Optimizer::RowwiseAdagrad`].
    #[must_use]
    pub const fn rowwise_adagrad(lr: f64) -> Self {
        Self::RowwiseAdagrad {
            lr,
            eps: 1e-8,
            acc0: 0.0,
            weight_decay: 0.0,
            decay: Decay::L2,
        }
    }

    /// [`Optimizer::Adam`]. Options can also be given as `Adam { beta1: 0.95, ..Adam::new(lr) }`.
    #[must_use]
    pub const fn adam(lr: f64) -> Self {
        Self::Adam(Adam::new(lr))
    }

    /// [`Optimizer::AdamW`].
    #[must_use]
    pub const fn adamw(lr: f64) -> Self {
        Self::AdamW(Adam::new(lr))
    }

    /// [`Optimizer::Ftrl`].
    #[must_use]
    pub const fn ftrl(lr: f64) -> Self {
        Self::Ftrl {
            lr,
            l1: 0.0,
            l2: 0.0,
            beta: 1.0,
            n0: 0.0,
        }
    }

    /// The optimizer's name on the command line, or `none`.
    #[must_use]
    pub const fn word(&self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Sgd { .. } => "sgd",
            Self::Adagrad { .. } => "adagrad",
            Self::RowwiseAdagrad { .. } => "rowwise_adagrad",
            Self::Adam(_) => "adam",
            Self::AdamW(_) => "adamw",
            Self::Ftrl { .. } => "ftrl",
        }
    }

    /// The parts of the state that the optimizer keeps for a row of `dim` elements.
    #[must_use]
    pub fn state_parts(&self, dim: u32) -> Vec<StatePart> {
        let part = |name, elements, count| StatePart {
            name,
            elements,
            count,
        };
        match self {
            Self::Sgd { momentum, .. } if *momentum != 0.0 => vec![part("m", dim, false)],
            Self::Adagrad { .. } => vec![part("acc", dim, false)],
            Self::RowwiseAdagrad { .. } => vec![part("acc", 1, false)],
            Self::Adam(adam) | Self::AdamW(adam) => {
                let mut parts = vec![part("m", dim, false), part("v", dim, false)];
                if adam.step == StepBy::Row {
                    parts.push(part("step", 1, true));
                }
                parts
            }
            Self::Ftrl { .. } => vec![part("n", dim, false), part("z", dim, false)],
            Self::None | Self::Sgd { .. } => vec![],
        }
    }

    /// Whether the step number comes with the push.
    #[must_use]
    pub fn wants_step(&self) -> bool {
        matches!(self, Self::Adam(a) | Self::AdamW(a) if a.step == StepBy::Caller)
    }

    /// Builds an optimizer from its name and `k=v` options. Other options keep their defaults.
    ///
    /// # Errors
    /// [`SchemaError`] naming the option that is unknown, given twice or out of range.
    pub fn from_options(word: &str, options: &[(String, String)]) -> Result<Self, SchemaError> {
        let found = Self::DEFAULTS.into_iter().find(|o| o.word() == word);
        let mut made = found.ok_or_else(|| {
            let known: Vec<&str> = Self::DEFAULTS.iter().map(Self::word).collect();
            let why = format!("'{word}' is unknown; known: {}", known.join(", "));
            SchemaError::new("optimizer", why)
        })?;
        for (at, (name, value)) in options.iter().enumerate() {
            if options[..at].iter().any(|(earlier, _)| earlier == name) {
                return Err(SchemaError::new(name.clone(), "it is given twice"));
            }
            made.set(name, value)?;
        }
        made.validate()?;
        Ok(made)
    }

    /// The name under which `set_table` gives an optimizer to a table that has none.
    pub const OPTION: &str = "optimizer";

    /// The options of `set_table` that give a table this optimizer.
    #[must_use]
    pub fn to_set(&self) -> Vec<(String, String)> {
        let options = self
            .options()
            .into_iter()
            .map(|(name, value)| (name.into(), value.to_string()));
        options
            .chain([(Self::OPTION.into(), self.word().into())])
            .collect()
    }

    /// Sets one option. [`Optimizer::validate`] checks the value's range.
    ///
    /// # Errors
    /// [`SchemaError`] if the optimizer has no such option, or the value cannot be parsed.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), SchemaError> {
        let word = self.word();
        let known = self.options();
        let refused = |why: String| Err(SchemaError::new(name, why));
        let wanted =
            |one: &str, other: &str| format!("'{value}' is unknown; known: {one}, {other}");
        match self.field(name) {
            None => {
                let known: Vec<&str> = known.into_iter().map(|(name, _)| name).collect();
                refused(match known.is_empty() {
                    true => format!("{word} has no such option, nor any other"),
                    false => format!("{word} has no such option; it has: {}", known.join(", ")),
                })
            }
            Some(Field::Number(to)) => match value.parse() {
                Ok(number) => {
                    *to = number;
                    Ok(())
                }
                Err(_) => refused(format!("'{value}' is not a number")),
            },
            Some(Field::Step(to)) => match value {
                "row" => set_to(to, StepBy::Row),
                "caller" => set_to(to, StepBy::Caller),
                _ => refused(wanted("row", "caller")),
            },
            Some(Field::EpsForm(to)) => match value {
                "standard" => set_to(to, EpsForm::Standard),
                "torch_sparse" => set_to(to, EpsForm::TorchSparse),
                _ => refused(wanted("standard", "torch_sparse")),
            },
            Some(Field::Decay(to)) => match value {
                "l2" => set_to(to, Decay::L2),
                "decoupled" => set_to(to, Decay::Decoupled),
                _ => refused(wanted("l2", "decoupled")),
            },
        }
    }

    /// This optimizer with another learning rate.
    ///
    /// # Errors
    /// [`SchemaError`] if it has no learning rate, or cannot have this one.
    pub fn with_lr(mut self, lr: f64) -> Result<Self, SchemaError> {
        match self.field("lr") {
            Some(Field::Number(own)) => *own = lr,
            _ => return Err(SchemaError::new("lr", "the table has no optimizer")),
        }
        self.validate().map(|()| self)
    }

    fn field(&mut self, name: &str) -> Option<Field<'_>> {
        let number = match (self, name) {
            (Self::Adam(adam) | Self::AdamW(adam), _) => return adam.field(name),
            (Self::RowwiseAdagrad { decay, .. }, "decay") => return Some(Field::Decay(decay)),
            (
                Self::Sgd { lr, .. }
                | Self::Adagrad { lr, .. }
                | Self::RowwiseAdagrad { lr, .. }
                | Self::Ftrl { lr, .. },
                "lr",
            ) => lr,
            (Self::Sgd { momentum, .. }, "momentum") => momentum,
            (
                Self::Sgd { weight_decay, .. } | Self::RowwiseAdagrad { weight_decay, .. },
                "weight_decay",
            ) => weight_decay,
            (Self::Adagrad { eps, .. } | Self::RowwiseAdagrad { eps, .. }, "eps") => eps,
            (Self::Adagrad { acc0, .. } | Self::RowwiseAdagrad { acc0, .. }, "acc0") => acc0,
            (Self::Ftrl { l1, .. }, "l1") => l1,
            (Self::Ftrl { l2, .. }, "l2") => l2,
            (Self::Ftrl { beta, .. }, "beta") => beta,
            (Self::Ftrl { n0, .. }, "n0") => n0,
            _ => return None,
        };
        Some(Field::Number(number))
    }

    /// The optimizer's options with their effective values, for `describe`.
    #[must_use]
    pub fn options(&self) -> Vec<(&'static str, OptionValue)> {
        /// Every option that any optimizer has, in the order of the documentation.
        const NAMES: [&str; 14] = [
            "lr",
            "momentum",
            "beta1",
            "beta2",
            "eps",
            "acc0",
            "l1",
            "l2",
            "beta",
            "n0",
            "weight_decay",
            "decay",
            "step",
            "eps_form",
        ];
        let mut own = *self;
        let mut options = Vec::new();
        for name in NAMES {
            let value = match own.field(name) {
                None => continue,
                Some(Field::Number(value)) => OptionValue::Number(*value),
                Some(Field::Step(StepBy::Row)) => OptionValue::Word("row"),
                Some(Field::Step(StepBy::Caller)) => OptionValue::Word("caller"),
                Some(Field::EpsForm(EpsForm::Standard)) => OptionValue::Word("standard"),
                Some(Field::EpsForm(EpsForm::TorchSparse)) => OptionValue::Word("torch_sparse"),
                Some(Field::Decay(Decay::L2)) => OptionValue::Word("l2"),
                Some(Field::Decay(Decay::Decoupled)) => OptionValue::Word("decoupled"),
            };
            options.push((name, value));
        }
        options
    }

    /// Checks the hyper-parameters. `lr = 0` is legal and makes a push change no weight, except for
    /// ftrl, which divides by it.
    ///
    /// # Errors
    /// [`SchemaError`] naming the option.
    pub fn validate(&self) -> Result<(), SchemaError> {
        for (name, value) in self.options() {
            let OptionValue::Number(value) = value else {
                continue;
            };
            // The formulas use f32, so check the value as they will see it.
            let seen = value as f32;
            let below_one = matches!(name, "momentum" | "beta1" | "beta2");
            let positive = name == "lr" && matches!(self, Self::Ftrl { .. });
            let wanted = match (below_one, positive) {
                (true, _) => "in [0, 1)",
                (_, true) => "finite and > 0",
                _ => "finite and >= 0",
            };
            let legal = seen.is_finite()
                && value >= 0.0
                && (!below_one || seen < 1.0)
                && (!positive || seen > 0.0);
            if !legal {
                let value = match value.abs() {
                    0.0 | 1e-5..1e16 => value.to_string(),
                    _ => format!("{value:e}"),
                };
                let why = format!("{value} is refused: it must be {wanted}");
                return Err(SchemaError::new(name, why));
            }
        }
        Ok(())
    }
}

impl Adam {
    /// The defaults of all options but the learning rate.
    #[must_use]
    pub const fn new(lr: f64) -> Self {
        Self {
            lr,
            beta1: 0.9,
            beta2: 0.999,
            eps: 1e-8,
            weight_decay: 0.0,
            step: StepBy::Row,
            eps_form: EpsForm::Standard,
        }
    }

    fn field(&mut self, name: &str) -> Option<Field<'_>> {
        Some(match name {
            "lr" => Field::Number(&mut self.lr),
            "beta1" => Field::Number(&mut self.beta1),
            "beta2" => Field::Number(&mut self.beta2),
            "eps" => Field::Number(&mut self.eps),
            "weight_decay" => Field::Number(&mut self.weight_decay),
            "step" => Field::Step(&mut self.step),
            "eps_form" => Field::EpsForm(&mut self.eps_form),
            _ => return None,
        })
    }
}

fn set_to<T>(to: &mut T, value: T) -> Result<(), SchemaError> {
    *to = value;
    Ok(())
}

#[cfg(test)]
mod tests;
