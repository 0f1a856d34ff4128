//! A row of a table with `step=catch_up` makes up only for steps that it has missed.

use mneme_tests::Fleet;
use mneme_tests::rows::Rows;

const GRADIENT: [f32; 2] = [0.01; 2];

fn create(fleet: &Fleet, name: &str, step: &str) -> Rows {
    let shape = "--kind hashed --dtype f32 --dim 2 --shards 1 --ttl 30d";
    let rule = "--optimizer adamw --opt lr=0.001 --opt weight_decay=0.1";
    fleet.ok(&format!(
        "table create {name} {shape} {rule} --opt step={step}"
    ));
    Rows::open(&fleet.client(), name)
}

#[test]
fn imported_state_keeps_its_steps_only_under_the_same_step_rule() {
    let fleet = Fleet::start(&[256]);
    std::fs::create_dir(fleet.path("shared")).unwrap();
    fleet.ok(&format!(
        "repository add shared {}",
        fleet.path("shared").display()
    ));
    for (step, last_step) in [("row", 0.0), ("catch_up", 3.0)] {
        let source = create(&fleet, step, step);
        source.assign(&[1], &[1.0; 2]);
        for number in 1..=3 {
            source.gradient_at(if step == "row" { 0 } else { number }, &[1], &GRADIENT);
        }
        let mut wanted = source.row_and_state(1);
        wanted.1[4] = last_step;
        let mut ways = Vec::new();
        for place in ["./folder", "shared"] {
            fleet.ok(&format!("snapshot create {step} --to {place}"));
            ways.push(format!("snapshot restore {place} --as t --replace"));
        }
        for file in ["t.npz", "t.safetensors", "t.parquet"] {
            fleet.ok(&format!("export {step} {file} --state"));
            ways.push(format!("import t {file} --state"));
        }
        for way in ways {
            let table = create(&fleet, "t", "catch_up");
            let warnings = fleet.ok(&way)["warnings"].to_string();
            assert_eq!(table.row_and_state(1), wanted, "{step}: {way}");
            assert_eq!(warnings.contains("step=catch_up"), step == "row", "{way}");
            fleet.ok("table drop t");
        }
    }
}

#[test]
fn a_delta_with_counts_of_updates_is_refused() {
    let fleet = Fleet::start(&[64]);
    let source = create(&fleet, "source", "row");
    fleet.ok("snapshot create source --to ./saved --name a");
    source.gradient(&[1], &GRADIENT);
    fleet.ok("snapshot create source --to ./saved --name b");
    fleet.ok("export source d.safetensors --since ./saved@a --until ./saved@b --state");
    create(&fleet, "t", "catch_up");
    fleet.refused("import t d.safetensors --delta", &["step=row", "--replace"]);
}

#[test]
fn an_assign_or_add_leaves_no_steps_to_catch_up() {
    let fleet = Fleet::start(&[64; 2]);
    for (name, rule) in [("adamw", ""), ("sgd", "--opt momentum=0.9")] {
        let shape = "--kind hashed --dtype bf16 --master f32 --dim 2 --shards 1 --replicas 2";
        let options = "--opt lr=0.001 --opt weight_decay=0.1 --opt step=catch_up";
        fleet.ok(&format!(
            "table create {name} {shape} --optimizer {name} {rule} {options}"
        ));
        let table = Rows::open(&fleet.client(), name);
        table.gradient_at(1, &[1, 2], &[0.01; 4]);
        for (mode, key) in [("assign", 1), ("add", 2)] {
            fleet.ok(&format!(
                "push {name} --mode {mode} --keys {key} --values [[1,1]]"
            ));
            table.gradient_at(100_001, &[key], &GRADIENT);
            assert!(table.lane(key) > 0.95, "{name}, {mode}");
        }
    }
}
