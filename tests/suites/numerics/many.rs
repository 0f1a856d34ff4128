//! Several tables in one call, and a learning rate for each push.

use mneme_client::blocking::{Client, Table};
use mneme_client::{
    ClientError, PathChoice, PullOptions, PushMode, PushSettings, Refusal, TablePull, TablePush,
};
use mneme_proto::frame::Missing;
use mneme_tests::rows::{Rows, bits, hashed, optimizer, sgd};
use mneme_tests::{Dev, Fleet, http};

fn create(client: &Client, count: usize) -> Vec<Table> {
    let create = |at| {
        client
            .create_table(hashed(&format!("t{at}"), 2, sgd(1.0)))
            .unwrap()
    };
    (0..count).map(create).collect()
}

/// The frames that the node has answered over TCP, and its fsyncs.
fn counts(dev: &Fleet) -> [u64; 2] {
    let text = dev.metrics();
    [
        r#"mneme_answered_total{path="tcp"}"#,
        "mneme_log_syncs_total",
    ]
    .map(|name| http::series(&text, name).unwrap() as u64)
}

#[test]
fn tables_share_a_frame_and_an_fsync() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    let client = dev.client_by(PathChoice::Tcp);
    let tables = create(&client, 10);
    let step = || {
        let push = |table| TablePush::new(table, PushMode::Gradient, &[7], &[1.0_f32, 2.0]);
        let pushed = client.push_many(tables.iter().map(push).collect());
        assert!(pushed.into_iter().all(|report| report.unwrap().rows == 1));
    };
    step(); // opens the sessions
    let before = counts(&dev);
    (0..20).for_each(|_| step());
    let mut rows = [[0.0; 2]; 10];
    let pulls = tables
        .iter()
        .zip(&mut rows)
        .map(|(table, out)| TablePull::f32(table, &[7], out));
    assert!(client.pull_many(pulls.collect()).iter().all(Result::is_ok));
    assert_eq!(rows, [[-21.0, -42.0]; 10]);
    let after = counts(&dev);
    assert_eq!(after[0] - before[0], 21, "frames");
    // The log's writer also wakes by a timer, and may then find a batch half ordered.
    assert!(
        (20..=24).contains(&(after[1] - before[1])),
        "fsyncs: {before:?} {after:?}"
    );
}

#[test]
fn a_table_that_fails_does_not_disturb_the_others() {
    let dev = Dev::start_with(&["--nodes", "2"]);
    let client = dev.client_by(PathChoice::Quic);
    let (tables, foreign) = (create(&client, 2), dev.client().table("t0").unwrap());
    let keys = Vec::from_iter(0..100);
    let (ones, huge) = (vec![1.0_f32; 200], vec![f32::MAX; 200]);
    let push = |table, mode, values| TablePush::new(table, mode, &keys, values);
    let assigns = tables
        .iter()
        .map(|table| push(table, PushMode::Assign, &huge));
    assert!(
        client
            .push_many(assigns.collect())
            .iter()
            .all(Result::is_ok)
    );
    let pushed = client.push_many(vec![
        push(&tables[0], PushMode::Add, &huge),
        push(&foreign, PushMode::Assign, &ones),
        push(&tables[1], PushMode::Assign, &ones),
        push(&tables[1], PushMode::Add, &ones),
    ]);
    assert!(matches!(
        pushed[0],
        Err(ClientError::Refused(Refusal::NonFinite { .. }))
    ));
    assert!(matches!(
        pushed[1],
        Err(ClientError::Refused(Refusal::Mode { .. }))
    ));
    let (mut first, mut second, mut absent) = (vec![0.0; 200], vec![0.0; 200], [0.0; 2]);
    let pulled = client.pull_many(vec![
        TablePull::f32(&tables[0], &keys, &mut first),
        TablePull::f32(&tables[0], &[100], &mut absent)
            .options(PullOptions::missing(Missing::Error)),
        TablePull::f32(&tables[1], &keys, &mut second),
    ]);
    assert_eq!(
        Vec::from_iter(pulled.iter().map(Result::is_ok)),
        [true, false, true]
    );
    assert_eq!((first, second), (huge, vec![2.0; 200]));
}

/// I-10: the rate of a push gives the bits that a table with this rate gives, and does not stay.
#[test]
fn a_push_has_its_own_learning_rate() {
    let dev = Dev::start();
    let client = dev.client();
    for (word, options) in [
        ("sgd", "momentum=0.9"),
        ("adagrad", ""),
        ("rowwise_adagrad", "weight_decay=0.1 decay=decoupled"),
        ("adam", "eps_form=torch_sparse"),
        ("adamw", "weight_decay=0.1"),
        ("ftrl", ""),
    ] {
        let create = |name: &str, lr: f64| {
            let rule = optimizer(word, &format!("lr={lr} {options}"));
            Rows::create(&client, hashed(&format!("{word}-{name}"), 2, rule))
        };
        let (own, fixed) = (create("own", 0.5), create("fixed", 0.03));
        let push = |mode, lr| {
            let settings = PushSettings::default().with_lr(Some(lr));
            own.table
                .push_with_settings(mode, &[1], &[1.0_f32, -3.0], &settings)
        };
        for _ in 0..3 {
            push(PushMode::Gradient, 0.03).unwrap();
            fixed.gradient(&[1], &[1.0, -3.0]);
        }
        for (mode, lr) in [
            (PushMode::Gradient, -1.0),
            (PushMode::Gradient, f64::NAN),
            (PushMode::Add, 0.1),
        ] {
            push(mode, lr).unwrap_err();
        }
        assert_eq!(bits(&own.pull(&[1])), bits(&fixed.pull(&[1])), "{word}");
        own.gradient(&[1], &[1.0, 1.0]);
        fixed.gradient(&[1], &[1.0, 1.0]);
        assert_ne!(own.pull(&[1]), fixed.pull(&[1]), "{word}");
    }
    let line = "push sgd-own --mode gradient --keys 9 --values [[1,2]] --lr 0.25";
    dev.mneme().ok(line);
    assert_eq!(Rows::open(&client, "sgd-own").pull(&[9]), [-0.25, -0.5]);
}
