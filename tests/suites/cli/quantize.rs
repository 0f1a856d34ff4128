//! Quantized tables on the command line and in Rust. `python/tests/core/test_quantization.py`
//! has their files, snapshots and refusals.

use mneme_admin::Publish;
use mneme_client::{PathChoice, Quantization};
use mneme_proto::schema::TableSpec;
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::{Dev, Fleet};
use serde_json::json;

/// A cluster whose table `live` has one row of int4, which it took from `train`.
fn published() -> Fleet {
    let dev = Dev::start();
    let client = dev.client();
    let spec = TableSpec {
        default_value: 0.1,
        ..hashed("train", 4, sgd(1.0))
    };
    Rows::create(&client, spec).assign(&[7], &[1.0, 3.25, 5.0, 16.0]);
    let publish = Publish::new("live", "train").quantize(Quantization::Int4);
    assert_eq!(publish.run(&client).unwrap().bytes, 6);
    dev
}

#[test]
fn commands_report_the_error_and_show_decoded_values() {
    let mut dev = published();
    let mneme = dev.mneme();
    let publish = "table publish live --from train --quantize int4";
    let errors = json!({ "to": "int4", "max_error": 0.25, "mean_error": 0.0625 });
    assert_eq!(mneme.json(publish)["quantized"], errors);
    let line = "quantized to int4: largest error 2.50e-1, mean error 6.25e-2";
    assert!(mneme.ok(publish).stdout.contains(line));
    let values = |line: &str| mneme.json(line)["rows"][0]["values"].clone();
    assert_eq!(values("pull live --keys 7"), json!([1.0, 3.0, 5.0, 16.0]));
    assert_eq!(values("table scan live"), json!([1.0, 3.0, 5.0, 16.0]));
    assert_eq!(values("pull live --keys 8"), json!([0.1, 0.1, 0.1, 0.1]));
    assert_eq!(
        values("pull live --keys 7 --raw"),
        json!([0x20, 0xF4, 1.0, 1.0])
    );
    let described = mneme.ok("table describe live").stdout;
    assert!(described.contains("int4, 4 values a row"));
    let push = "push live --mode assign --keys 7 --values [[1,2,3,4]]";
    mneme.refused(1, push, &["is quantized", "--quantize int4"]);

    dev.stop_all();
    dev.start_all();
    for path in [PathChoice::Local, PathChoice::Quic] {
        let rows = Rows::open(&dev.client_by(path), "live").pull(&[7, 8]);
        assert_eq!(rows, [1.0, 3.0, 5.0, 16.0, 0.1, 0.1, 0.1, 0.1]);
    }
}

#[test]
fn a_quantized_table_never_becomes_mutable() {
    let dev = published();
    let client = dev.client();
    let spec = TableSpec {
        name: "other".into(),
        ..client.table("live").unwrap().map().spec
    };
    let refused = client.create_table(spec.clone()).unwrap_err();
    assert!(refused.to_string().contains("only sealed versions"));
    client.create_table_to_load(spec).unwrap();
    dev.refused("table reset other", &["only sealed versions"]);
    dev.refused(
        "pull other --keys 1",
        &["unless it is on disk or quantized"],
    );
}
