//! Optimizers and their options: names, defaults, bounds, and what state each keeps per row.
//!
//! The node implements the update rules. Options are stored as f64, and the node rounds to f32 only
//! where a formula says so: `1 - beta2` computed from an f32 beta is off by hundreds of ulps.
//!
//! The option `step=catch_up` is stored within `momentum` or `beta1`: see `split`. The size of a
//! row's state must follow from the spec alone, and released programs allow a spec no new field or
//! variant. In messages the option is a tagged field, so older clients can open such a table.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

pub(crate) mod momentum;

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
    /// The decay rate of the first moment. If the rule [catches up](Optimizer::catches_up), read
    /// it by [`Optimizer::options`].
    #[rkyv(with = momentum::Momentum)]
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
        /// Momentum; 0 keeps no state. If the rule [catches up](Optimizer::catches_up), read it by
        /// [`Optimizer::options`].
        #[rkyv(with = momentum::Momentum)]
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

/// The value of the option `step` for [`Optimizer::catches_up`].
const CATCH_UP: &str = "catch_up";

/// With `step=catch_up` the momentum is stored multiplied by this power of two, which is exact. The
/// product is far from a number that a caller may write by mistake, and stays short in JSON.
const MARK: f64 = -1_048_576.0;

/// With a smaller momentum, missed steps have almost no effect.
const CATCH_UP_MOMENTUM_MIN: f64 = 0.001;

/// Splits a stored momentum into its value and whether `step` is `catch_up`.
fn split(stored: f64) -> (f64, bool) {
    let is_marked = stored <= MARK * CATCH_UP_MOMENTUM_MIN;
    (if is_marked { stored / MARK } else { stored }, is_marked)
}

/// The inverse of `split`.
fn join(momentum: f64, catches_up: bool) -> f64 {
    if catches_up {
        momentum * MARK
    } else {
        momentum
    }
}

fn set_momentum(to: &mut f64, momentum: f64, catches_up: bool) -> Result<(), SchemaError> {
    *to = join(momentum, catches_up);
    if split(*to).1 == catches_up {
        return Ok(());
    }
    let why = format!("catch_up needs a momentum or a beta1 of at least {CATCH_UP_MOMENTUM_MIN}");
    Err(SchemaError::new("step", why))
}

/// An option that can be set.
enum Field<'a> {
    Number(&'a mut f64),
    /// A number as `split` takes it.
    Momentum(&'a mut f64),
    /// Adam's source of the step number, and the momentum.
    Step(Option<&'a mut StepBy>, &'a mut f64),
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
            Self::Sgd { .. } if self.catches_up() => {
                vec![part("m", dim, false), part("step", 1, true)]
            }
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
        self.catches_up()
            || matches!(self, Self::Adam(a) | Self::AdamW(a) if a.step == StepBy::Caller)
    }

    /// Whether the option `step` is `catch_up`. Each push then has a step number, each row keeps
    /// that of its last one, and a row first makes up for the steps that it has missed.
    #[must_use]
    pub fn catches_up(&self) -> bool {
        match self {
            Self::Sgd { momentum, .. } => split(*momentum).1,
            Self::Adam(adam) | Self::AdamW(adam) => split(adam.beta1).1 && adam.step == StepBy::Row,
            _ => false,
        }
    }

    /// The same optimizer with the plain momentum, without the mark of `step=catch_up`.
    #[must_use]
    pub fn unmarked(mut self) -> Self {
        if let Some(Field::Step(_, momentum)) = self.field("step") {
            *momentum = split(*momentum).0;
        }
        self
    }

    /// Sets options in any order. `step` depends on the momentum, so it comes last.
    pub(crate) fn set_all<'a>(
        &mut self,
        options: impl Iterator<Item = &'a (String, String)>,
    ) -> Result<(), SchemaError> {
        let (step, others): (Vec<_>, Vec<_>) = options.partition(|(name, _)| name == "step");
        let mut all = others.into_iter().chain(step);
        all.try_for_each(|(name, value)| self.set(name, value))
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
        for (at, (name, _)) in options.iter().enumerate() {
            if options[..at].iter().any(|(earlier, _)| earlier == name) {
                return Err(SchemaError::new(name.clone(), "it is given twice"));
            }
        }
        made.set_all(options.iter())?;
        made.validate()?;
        Ok(made)
    }

    /// The name under which `set_table` gives an optimizer to a table that has none.
    pub const OPTION: &str = "optimizer";

    /// The options of `set_table` that give a table this optimizer.
    #[must_use]
    pub fn to_set(&self) -> Vec<(String, String)> {
        let as_text = |(name, value): (&str, OptionValue)| (name.into(), value.to_string());
        let mut options = Vec::from_iter(self.options().into_iter().map(as_text));
        options.push((Self::OPTION.into(), self.word().into()));
        options
    }

    /// Sets one option. [`Optimizer::validate`] checks the value's range.
    ///
    /// # Errors
    /// [`SchemaError`] if the optimizer has no such option, or the value cannot be parsed.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), SchemaError> {
        let word = self.word();
        let options = self.options();
        let refused = |why: String| SchemaError::new(name, why);
        let unknown = |known: &str| Err(refused(format!("'{value}' is unknown; known: {known}")));
        let Some(field) = self.field(name) else {
            let known = Vec::from_iter(options.into_iter().map(|(name, _)| name));
            return Err(refused(match known[..] {
                [] => format!("{word} has no such option, nor any other"),
                _ => format!("{word} has no such option; it has: {}", known.join(", ")),
            }));
        };
        let not_a_number = |_| refused(format!("'{value}' is not a number"));
        match (field, value) {
            (Field::Number(to), _) => *to = value.parse().map_err(not_a_number)?,
            (Field::Momentum(to), _) => match value.parse().map_err(not_a_number)? {
                number if split(number).1 => return Err(out_of_range(name, number, BELOW_ONE)),
                number if number < 0.0 => *to = number,
                number => set_momentum(to, number, split(*to).1)?,
            },
            (Field::Step(by, momentum), _) => {
                match (by, value) {
                    (None, CATCH_UP) => {}
                    (Some(by), "row" | CATCH_UP) => *by = StepBy::Row,
                    (Some(by), "caller") => *by = StepBy::Caller,
                    (Some(_), _) => return unknown(&format!("row, caller, {CATCH_UP}")),
                    (None, _) => return Err(refused(format!("sgd takes only step={CATCH_UP}"))),
                }
                set_momentum(momentum, split(*momentum).0, value == CATCH_UP)?;
            }
            (Field::EpsForm(to), "standard") => *to = EpsForm::Standard,
            (Field::EpsForm(to), "torch_sparse") => *to = EpsForm::TorchSparse,
            (Field::EpsForm(_), _) => return unknown("standard, torch_sparse"),
            (Field::Decay(to), "l2") => *to = Decay::L2,
            (Field::Decay(to), "decoupled") => *to = Decay::Decoupled,
            (Field::Decay(_), _) => return unknown("l2, decoupled"),
        }
        Ok(())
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

    /// Whether [`Optimizer::set`] knows this option.
    pub(crate) fn has_option(mut self, name: &str) -> bool {
        self.field(name).is_some()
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
            (Self::Sgd { momentum, .. }, "momentum") => return Some(Field::Momentum(momentum)),
            (Self::Sgd { momentum, .. }, "step") => return Some(Field::Step(None, momentum)),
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
                Some(Field::Momentum(value)) if self.catches_up() => {
                    OptionValue::Number(split(*value).0)
                }
                Some(Field::Step(..)) if self.catches_up() => OptionValue::Word(CATCH_UP),
                None | Some(Field::Step(None, _)) => continue,
                Some(Field::Number(value) | Field::Momentum(value)) => OptionValue::Number(*value),
                Some(Field::Step(Some(StepBy::Row), _)) => OptionValue::Word("row"),
                Some(Field::Step(Some(StepBy::Caller), _)) => OptionValue::Word("caller"),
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
            let (is_in_range, wanted) = match (name, self) {
                ("momentum" | "beta1" | "beta2", _) => (seen < 1.0, BELOW_ONE),
                ("lr", Self::Ftrl { .. }) => (seen > 0.0, "finite and > 0"),
                _ => (true, "finite and >= 0"),
            };
            if !(seen.is_finite() && value >= 0.0 && is_in_range) {
                return Err(out_of_range(name, value, wanted));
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
            "beta1" => Field::Momentum(&mut self.beta1),
            "beta2" => Field::Number(&mut self.beta2),
            "eps" => Field::Number(&mut self.eps),
            "weight_decay" => Field::Number(&mut self.weight_decay),
            "step" => Field::Step(Some(&mut self.step), &mut self.beta1),
            "eps_form" => Field::EpsForm(&mut self.eps_form),
            _ => return None,
        })
    }
}

const BELOW_ONE: &str = "in [0, 1)";

fn out_of_range(name: &str, value: f64, wanted: &str) -> SchemaError {
    let value = match value.abs() {
        0.0 | 1e-5..1e16 => value.to_string(),
        _ => format!("{value:e}"),
    };
    SchemaError::new(name, format!("{value} is refused: it must be {wanted}"))
}

#[cfg(test)]
mod tests;
