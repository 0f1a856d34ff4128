//! The vector code of the rules against scalar code. Only an optimized build has vector code, so
//! `make soak` runs these tests in the profile `release` too.

use proptest::prelude::*;

use super::*;

const OPTIMIZERS: [(&str, &[(&str, &str)]); 7] = [
    ("sgd", &[("weight_decay", "0.01")]),
    ("sgd", &[("momentum", "0.9")]),
    ("adagrad", &[("eps", "0")]),
    ("adam", &[("weight_decay", "0.01")]),
    ("adam", &[("eps_form", "torch_sparse")]),
    ("adamw", &[("weight_decay", "0.01")]),
    ("ftrl", &[("l1", "0.5"), ("l2", "0.1")]),
];

/// The elements of a row: each has its value, and its gradient in three steps.
fn lanes() -> impl Strategy<Value = Vec<(f32, [f32; 3])>> {
    let number = || prop_oneof![-4.0..4.0_f32, -1e-38..1e-38_f32, -1e9..1e9_f32, Just(0.0)];
    prop::collection::vec((number(), [number(), number(), number()]), 1..200)
}

/// The row after the three steps.
fn trained(optimizer: &Optimizer, lanes: &[(f32, [f32; 3])]) -> Vec<u32> {
    let (rule, parts) = (
        Rule::from(optimizer),
        optimizer.state_parts(lanes.len() as u32),
    );
    let mut row: Vec<f32> = lanes.iter().map(|lane| lane.0).collect();
    let mut state = vec![0.0; parts.iter().map(|part| part.elements as usize).sum()];
    rule.fresh(&row, &mut state);
    for step in 0..3 {
        let gradient: Vec<F32> = lanes.iter().map(|lane| lane.1[step].into()).collect();
        assert!(rule.steps(0).step(&mut row, &mut state, &gradient));
    }
    row.into_iter().map(f32::to_bits).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// I-10: each element gets the same bits as in a row of one element, which runs scalar code.
    #[test]
    fn a_row_gets_the_bits_that_each_element_gets_alone(lanes in lanes()) {
        for (word, options) in OPTIMIZERS {
            let options = options.iter().map(|&(name, value)| (name.into(), value.into()));
            let optimizer = Optimizer::from_options(word, &Vec::from_iter(options)).expect("legal");
            let alone = lanes.chunks(1).flat_map(|lane| trained(&optimizer, lane));
            prop_assert_eq!(trained(&optimizer, &lanes), Vec::from_iter(alone), "{}", word);
        }
    }

    /// I-10: row-wise adagrad matches a scalar reference that sums squares in the specified order.
    #[test]
    fn rowwise_adagrad_sums_in_the_order_of_the_format(lanes in lanes()) {
        let mut row: Vec<f32> = lanes.iter().map(|lane| lane.0).collect();
        let mut acc = 0.0;
        for step in 0..3 {
            let mut sums = [0.0_f32; 8];
            for (at, lane) in lanes.iter().enumerate() {
                sums[at % 8] += lane.1[step] * lane.1[step];
            }
            let [a, b, c, d, e, f, g, h] = sums;
            acc += (((a + b) + (c + d)) + ((e + f) + (g + h))) / lanes.len() as f32;
            for (w, lane) in row.iter_mut().zip(&lanes) {
                *w -= 0.5 / (acc.sqrt() + 1e-8) * lane.1[step];
            }
        }
        let wanted: Vec<u32> = row.into_iter().map(f32::to_bits).collect();
        prop_assert_eq!(trained(&Optimizer::rowwise_adagrad(0.5), &lanes), wanted);
    }
}
