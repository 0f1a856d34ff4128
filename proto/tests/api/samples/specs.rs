//! Tables with every choice that there is.

use mneme_proto::engram::{EngramLayer, EngramSpec, VocabularyDigest};
use mneme_proto::schema::{
    Adam, Decay, Dtype, EpsForm, Initializer, Optimizer, Rounding, RowSchema, StepBy, TableKind,
    TableSpec,
};

/// Specs that together use every optimizer, initializer, dtype, kind and way to round.
pub fn specs() -> Vec<TableSpec> {
    let adam = Adam {
        lr: 0.1,
        beta1: 0.2,
        beta2: 0.3,
        eps: 0.4,
        weight_decay: 0.5,
        step: StepBy::Caller,
        eps_form: EpsForm::TorchSparse,
    };
    let decoupled = Optimizer::RowwiseAdagrad {
        lr: 0.1,
        eps: 0.2,
        acc0: 0.3,
        weight_decay: 0.4,
        decay: Decay::Decoupled,
    };
    let optimizers = [
        &Optimizer::DEFAULTS[..],
        &[Optimizer::Adam(adam), decoupled],
    ]
    .concat();
    let inits = [
        Initializer::Zeros,
        Initializer::Constant(0.25),
        Initializer::Uniform {
            low: -0.5,
            high: 0.5,
        },
        Initializer::Normal {
            mean: 0.125,
            std: 2.0,
        },
    ];
    let spec = |(at, &optimizer): (usize, &Optimizer)| TableSpec {
        optimizer,
        init: inits[at % inits.len()],
        rounding: [Rounding::Nearest, Rounding::Stochastic][at % 2],
        master: at % 3 == 0,
        ..TableSpec::new(
            format!("table{at}"),
            [TableKind::Hashed, TableKind::Dense { rows: 7 }][at % 2],
            RowSchema::single(Dtype::ALL[at % Dtype::ALL.len()], 4),
        )
    };
    optimizers.iter().enumerate().map(spec).collect()
}

pub(super) fn engram() -> EngramSpec {
    EngramSpec {
        vocab: 1000,
        orders: vec![2],
        heads: 2,
        pad: -2,
        seed: 0x0A0B_0C0D,
        vocabulary: Some(VocabularyDigest {
            tokens: 1200,
            digest: 0xA1A2_A3A4_A5A6_A7A8,
        }),
        layers: vec![EngramLayer {
            layer: 15,
            multipliers: vec![0x0102_0304, -0x0506_0708],
            primes: vec![vec![113, 127]],
            offsets: vec![0, 113],
            rows: 240,
        }],
    }
}
