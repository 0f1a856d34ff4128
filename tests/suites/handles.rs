//! A client that lives long gets the table and the version that it asked for.

use std::assert_matches;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use mneme_admin::{Export, Publish};
use mneme_client::{Client, ClientError, PathChoice, PullOptions, PushMode, PushOptions, Refusal};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{Fleet, assert_contains, wait_until};

use crate::disk::{DIM, SMALL, import};

/// The guaranteed time after which nodes have told every reader of a rollback, with a margin.
const TOLD_WITHIN: Duration = Duration::from_secs(3);

/// Returns a call that reads the version of `t`. Between calls nothing of its client runs.
fn frozen_reader(fleet: &Fleet, path: PathChoice) -> impl Fn() -> f32 + use<> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let config = fleet.client_by(path).config().clone();
    let table = runtime
        .block_on(async { Client::connect(config).await?.table("t").await })
        .unwrap();
    move || {
        let mut row = [0.0; DIM];
        runtime
            .block_on(table.pull_f32(&[0], &mut row, &PullOptions::default()))
            .unwrap();
        row[0]
    }
}

/// I-9: without the catalogue a client goes on with the version that it has.
#[test]
fn a_frozen_client_follows_a_rollback_with_its_next_pull() {
    let mut fleet = Fleet::start(&[8]);
    import(&fleet, SMALL, 1, "--create");
    import(&fleet, SMALL, 2, "");
    let paths = [PathChoice::Local, PathChoice::Tcp, PathChoice::Quic];
    let [reaching, cut_off] = [(); 2].map(|()| paths.map(|path| frozen_reader(&fleet, path)));
    assert!(reaching.iter().chain(&cut_off).all(|read| read() == 2.0));
    fleet.ok("table rollback t");
    let since = Instant::now();
    wait_until(SOON, "the bound", || since.elapsed() > TOLD_WITHIN);
    assert_eq!(reaching.map(|read| read()), [1.0; 3]);
    fleet.member(1).kill();
    assert_eq!(cut_off.map(|read| read()), [2.0; 3]);
}

/// I-8.
#[test]
fn a_copy_fails_if_its_table_went_to_another_version_and_back() {
    let fleet = Fleet::start(&[8]);
    import(&fleet, SMALL, 1, "--create");
    import(&fleet, SMALL, 2, "");
    let client = fleet.client();
    let table = client.table("t").unwrap();
    let there_and_back = || (0..2).for_each(|_| _ = table.rollback(None).unwrap());
    let exported = Export::new(fleet.path("out.npy")).run_with(&table, &mut |_| there_and_back());
    assert_contains!(exported.unwrap_err(), "another version");
    let published = Publish::new("copy", "t").run_with(&client, &mut |_| {
        there_and_back();
        ControlFlow::Continue(())
    });
    assert_contains!(published.unwrap_err(), "another version");
}

#[test]
fn a_handle_of_a_replaced_table_says_that_it_must_be_opened_again() {
    let fleet = Fleet::start(&[8]);
    let create = "table create t --kind hashed --dtype f32 --dim 1";
    fleet.ok(create);
    let old = Rows::open(&fleet.client(), "t");
    fleet.ok("table drop t");
    fleet.ok(create);
    let pushed = old
        .table
        .push(PushMode::Add, &[1], &[1.0_f32], &PushOptions::default());
    for error in [
        old.pull_within(&[1], SOON).err(),
        pushed.err(),
        old.table.describe().err(),
    ] {
        let error = error.unwrap();
        assert_contains!(error, "replaced must be opened again");
        assert_matches!(error, ClientError::Refused(Refusal::UnknownTable { .. }));
    }
    assert_eq!(Rows::open(&fleet.client(), "t").count(), 0);
}
