//! Paths on the command line: `bench --path`, `bench connect`, `where`.

use mneme_tests::{Dev, Fleet};

fn table(dev: &Fleet) {
    dev.mneme()
        .ok("table create t --kind dense --rows 1000 --dtype f32 --dim 4");
}

#[test]
fn a_bench_takes_the_path_that_is_asked_for() {
    let dev = Dev::start();
    table(&dev);
    for path in ["local", "quic", "tcp"] {
        for what in ["pull", "push"] {
            let args = [
                "bench",
                what,
                "t",
                "--seconds",
                "1",
                "--batch",
                "8",
                "--path",
                path,
            ];
            let figures = dev.mneme().json(&args);
            assert_eq!(
                (&figures["path"], &figures["errors"]),
                (&path.into(), &0.into())
            );
            assert!(figures["rows_per_s"].as_f64() > Some(0.0), "{figures:#}");
        }
    }
    let args = "bench pull t --path udp";
    dev.mneme()
        .refused(2, args, &["udp", "auto, local, rdma, tcp, quic"]);
}

/// Set-up is paid once per client and node, not per table.
#[test]
fn a_client_connects_to_a_node_once_for_all_tables() {
    let dev = Dev::start();
    let args = "bench connect --clients 3 --tables 4";
    let report = dev.mneme().json(args);
    let calls = |step: &str| {
        let steps = report["steps"].as_array().expect("a list");
        let found = steps.iter().find(|s| s["step"] == step);
        found.expect("a step")["calls"].as_u64().expect("a number")
    };
    assert_eq!((calls("connect"), calls("first_pull")), (3, 3));
    assert_eq!((calls("map"), calls("first_pull_of_next_table")), (12, 9));
    assert!(report["cold_to_warm"].as_f64() > Some(1.0), "{report:#}");
    let tables = dev.ok("table list");
    assert_eq!(tables["tables"], serde_json::json!([]), "it tidies up");
}

#[test]
fn where_says_what_each_path_costs_and_why_one_is_taken() {
    let dev = Dev::start();
    table(&dev);
    let place = dev.ok("where t 7");
    let paths = place["paths"].as_array().expect("a list");
    let names: Vec<&str> = paths.iter().filter_map(|p| p["name"].as_str()).collect();
    assert_eq!(names, ["local", "quic", "tcp"], "{place:#}");
    for path in paths {
        assert!(path["predicted_us"].is_number() && path["observed_us"].is_number());
        assert_eq!(path["chosen"], path["name"] == "local", "{place:#}");
        assert!(path["why"].as_str().is_some_and(|why| !why.is_empty()));
    }
}
