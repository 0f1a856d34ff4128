//! A program that depends on `mneme_client` alone and uses the standard traits.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use futures::TryStreamExt;
use mneme_client::{
    Client, Dtype, Level, Missing, PathChoice, PathKind, PullOptions, PushMode, PushOptions,
    RowSchema, ScanRows, Status, TableKind, TableSpec, TableState,
};
use mneme_tests::Dev;
use tracing_subscriber::fmt::format::FmtSpan;

#[test]
fn words_are_parsed_and_displayed() {
    fn both_ways<T: FromStr<Err: Display> + Display + Debug + PartialEq>(word: &str, value: T) {
        assert_eq!(value.to_string(), word);
        assert_eq!(word.parse().ok(), Some(value));
        let line = "other".parse::<T>().expect_err("unknown").to_string();
        assert!(line.contains("'other'") && line.contains(word), "{line}");
    }
    both_ways("assign", PushMode::Assign);
    both_ways("init", Missing::Init);
    both_ways("default", Status::Default);
    both_ways("auto", PathChoice::Auto);
    both_ways("quic", PathKind::Quic);
    both_ways("write", Level::Write);
    both_ways("sealed", TableState::Sealed);
}

fn five_rows() -> TableSpec {
    TableSpec::new(
        "t",
        TableKind::Dense { rows: 5 },
        RowSchema::single(Dtype::F32, 1),
    )
}

#[test]
fn scans_are_iterators_and_streams() {
    let dev = Dev::start();
    let client = dev.client();
    let table = client.create_table(five_rows()).expect("made");
    let scan = table.scan(None).expect("begun");
    let keys: Vec<u64> = scan.flat_map(|piece| piece.expect("rows").keys).collect();
    assert_eq!(keys, [0, 1, 2, 3, 4]);
    let streamed = tokio::runtime::Runtime::new()
        .expect("a runtime")
        .block_on(async {
            let table = Client::connect(client.config().clone())
                .await?
                .table("t")
                .await?;
            table
                .scan(None)
                .await?
                .into_stream(2)
                .try_collect::<Vec<ScanRows>>()
                .await
        });
    let keys: Vec<_> = streamed
        .expect("rows")
        .into_iter()
        .map(|piece| piece.keys)
        .collect();
    assert_eq!(keys, [&[0, 1][..], &[2, 3], &[4]]);
}

#[test]
fn each_call_has_a_span() {
    let dev = Dev::start();
    let path = dev.path("spans");
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("mneme_client=debug")
        .with_span_events(FmtSpan::NEW)
        .with_ansi(false)
        .with_writer(std::fs::File::create(&path).expect("a log"));
    tracing::subscriber::with_default(subscriber.finish(), || {
        let table = dev.client().create_table(five_rows())?;
        table.push(PushMode::Add, &[1], &[1.0], &PushOptions::default())?;
        table.pull_f32(&[1, 2], &mut [0.0; 2], &PullOptions::default())
    })
    .expect("served");
    let log = std::fs::read_to_string(path).expect("the log");
    for span in [
        r#"create_table{table="t"}"#,
        r#"push{table="t" mode=add keys=1}"#,
        r#"pull{table="t" keys=2}"#,
    ] {
        assert!(log.contains(span), "{span} in {log}");
    }
}
