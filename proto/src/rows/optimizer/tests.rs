//! Defaults, refusals by name, and state of every optimizer.

use super::*;

fn made(word: &str, options: &str) -> Result<Optimizer, String> {
    let pairs = options.split_whitespace().map(|o| {
        let (name, value) = o.split_once('=').expect("k=v");
        (name.to_owned(), value.to_owned())
    });
    Optimizer::from_options(word, &pairs.collect::<Vec<_>>()).map_err(|e| e.to_string())
}

/// Every optimizer has the documented defaults.
#[test]
fn defaults() {
    let shown = |word: &str| {
        let options = made(word, "").expect("defaults").options();
        let pairs: Vec<String> = options.iter().map(|(n, v)| format!("{n}={v}")).collect();
        pairs.join(" ")
    };
    assert_eq!(shown("none"), "");
    assert_eq!(shown("sgd"), "lr=0.01 momentum=0 weight_decay=0");
    assert_eq!(shown("adagrad"), "lr=0.01 eps=1e-10 acc0=0");
    assert_eq!(
        shown("rowwise_adagrad"),
        "lr=0.01 eps=1e-8 acc0=0 weight_decay=0 decay=l2"
    );
    let adam = "lr=0.01 beta1=0.9 beta2=0.999 eps=1e-8 weight_decay=0 step=row \
                eps_form=standard";
    assert_eq!((shown("adam"), shown("adamw")), (adam.into(), adam.into()));
    assert_eq!(shown("ftrl"), "lr=0.01 l1=0 l2=0 beta=1 n0=0");
}

#[test]
fn constructors_leave_all_options_but_the_learning_rate_at_their_defaults() {
    let named = [
        ("sgd", Optimizer::sgd(0.5)),
        ("adagrad", Optimizer::adagrad(0.5)),
        ("rowwise_adagrad", Optimizer::rowwise_adagrad(0.5)),
        ("adam", Optimizer::adam(0.5)),
        ("adamw", Optimizer::adamw(0.5)),
        ("ftrl", Optimizer::ftrl(0.5)),
    ];
    for (word, optimizer) in named {
        assert_eq!(made(word, "lr=0.5"), Ok(optimizer));
    }
}

/// The error names the option and its valid values.
#[test]
fn bad_values_are_refused_by_name() {
    for (word, options, says) in [
        (
            "ftrl",
            "lr=0",
            "lr: 0 is refused: it must be finite and > 0",
        ),
        ("ftrl", "lr=1e-60", "lr: "),
        ("ftrl", "l1=-1", "l1: -1 is refused"),
        ("ftrl", "n0=NaN", "n0: NaN is refused"),
        ("ftrl", "beta=-0.5", "beta: -0.5"),
        ("sgd", "lr=NaN", "lr: NaN"),
        ("sgd", "lr=-1", "lr: -1"),
        ("sgd", "lr=1e39", "lr: "),
        (
            "sgd",
            "momentum=1",
            "momentum: 1 is refused: it must be in [0, 1)",
        ),
        (
            "adam",
            "beta2=1.0",
            "beta2: 1 is refused: it must be in [0, 1)",
        ),
        ("adam", "beta2=0.99999999999", "beta2: "),
        ("adam", "beta1=-.1", "beta1: -0.1"),
        ("adamw", "eps=-1e-8", "eps: "),
        (
            "adam",
            "step=global",
            "step: 'global' is unknown; known: row, caller",
        ),
        ("sgd", "step=catch_up", "needs a momentum"),
        ("adam", "step=catch_up beta1=0", "needs a momentum"),
        ("sgd", "momentum=.9 step=row", "only step=catch_up"),
        ("sgd", "step=catch_up momentum=-.9", "needs a momentum"),
        ("sgd", "momentum=-5000", "momentum: -5000"),
        ("adam", "eps_form=keras", "known: standard, torch_sparse"),
        ("rowwise_adagrad", "decay=L1", "known: l2, decoupled"),
        ("adagrad", "lr=fast", "lr: 'fast' is not a number"),
        ("adagrad", "lr=1 lr=2", "lr: it is given twice"),
        (
            "adagrad",
            "beta1=0.5",
            "beta1: adagrad has no such option; it has: lr, eps, acc0",
        ),
        ("none", "lr=1", "lr: none has no such option, nor any other"),
        (
            "adamax",
            "",
            "known: none, sgd, adagrad, rowwise_adagrad, adam, adamw, ftrl",
        ),
    ] {
        let error = made(word, options).expect_err(options);
        assert!(error.contains(says), "{word} {options}: {error}");
    }
    assert!(made("sgd", "lr=0").is_ok(), "a push that changes nothing");
}

#[test]
fn each_optimizer_has_its_state_size() {
    let bytes = |word: &str, options: &str| {
        let parts = made(word, options).expect("legal").state_parts(8);
        parts.iter().map(|p| p.elements * 4).sum::<u32>()
    };
    assert_eq!((bytes("none", ""), bytes("sgd", "")), (0, 0));
    assert_eq!(bytes("sgd", "momentum=0.9"), 32);
    assert_eq!(
        (bytes("adagrad", ""), bytes("rowwise_adagrad", "")),
        (32, 4)
    );
    assert_eq!((bytes("adam", ""), bytes("adamw", "step=caller")), (68, 64));
    assert_eq!(bytes("ftrl", ""), 64);
}

#[test]
fn an_older_client_decodes_catch_up_as_the_plain_optimizer() {
    use crate::codec::{align, decode, encode};
    for (word, momentum) in [("sgd", "momentum"), ("adam", "beta1"), ("adamw", "beta1")] {
        let options = [("step", "catch_up"), (momentum, "0.5")].map(|(k, v)| (k.into(), v.into()));
        let [new, old] = [0, 1].map(|at| Optimizer::from_options(word, &options[at..]).unwrap());
        assert!(new.catches_up() && new.wants_step() && !old.catches_up());
        assert_eq!(new.state_parts(3).last().unwrap().name, "step");
        assert!(options.iter().all(|option| new.to_set().contains(option)));
        assert_eq!(decode::<Optimizer>(&encode(&new)).unwrap(), new);
        let untagged = rkyv::from_bytes::<Optimizer, rkyv::rancor::Error>(&align(&encode(&new)));
        assert_eq!(untagged.unwrap(), old);
    }
}
