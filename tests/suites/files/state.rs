//! Optimizer state through files: training goes on as if the rows had never left.

use super::Site;

#[test]
fn the_step_after_an_import_and_a_restart_is_the_same() {
    let mut site = Site::start();
    let tables = [
        ("adam", "--kind hashed --dtype bf16 --master f32"),
        ("ftrl", "--kind dense --rows 3 --dtype f32"),
        (
            "rowwise_adagrad",
            "--kind hashed --key-type string --dtype f16 --rounding nearest",
        ),
    ];
    let formats = ["npz", "safetensors", "parquet"];
    let step = "--mode gradient --keys 2,1 --values [[1,2,3],[0.5,-1,0]]";
    for (name, shape) in tables {
        let shape = format!("{shape} --dim 3 --shards 2 --optimizer {name}");
        site.line(&format!("table create {name} {shape}"));
        site.line(&format!("push {name} {step}"));
        for format in formats {
            let copy = format!("{name}.{format}");
            site.line(&format!("export {name} {copy} --state"));
            site.line(&format!("table create {copy} {shape}"));
            let dtype = if name == "adam" { " --dtype bf16" } else { "" };
            site.line(&format!("import {copy} {copy} --state{dtype}"));
        }
    }
    site.dev.restart_all();
    let stepped = |table: &str| {
        site.line(&format!("push {table} {step}"));
        site.line(&format!("pull {table} --keys 1,2 --state --bits"))
    };
    for (name, _) in tables {
        let wanted = stepped(name);
        for format in formats {
            assert_eq!(
                stepped(&format!("{name}.{format}")),
                wanted,
                "{name} in {format}"
            );
        }
    }
    assert_contains!(
        site.line("export ftrl bare.npz"),
        "optimizer state is left out"
    );
    site.line("import rows ftrl.npz --create");
    for (file, says) in [
        ("bare.npz", "no optimizer state"),
        ("adam.parquet", "has state_n"),
    ] {
        site.mneme
            .refused(1, &["import", "ftrl", &site.text(file), "--state"], &[says]);
    }
}

#[test]
fn new_keys_get_the_rows_of_the_exported_table() {
    let site = Site::start();
    let shape = "--kind hashed --dtype f32 --dim 3 --optimizer adam --init normal:0:1";
    let step = |table: &str, keys: &str| {
        site.line(&format!(
            "push {table} --mode gradient --keys {keys} --values [[1,2,3],[0.5,-1,0]]"
        ));
        site.line(&format!("pull {table} --keys 1,2,3,4 --state --bits"))
    };
    site.line(&format!("table create t {shape} --seed 5"));
    step("t", "1,2");
    let formats = ["npz", "safetensors", "parquet"];
    for format in formats {
        site.line(&format!("export t t.{format} --state"));
    }
    let wanted = step("t", "2,3");
    for format in formats {
        site.line(&format!("table create {format} {shape}"));
        step(format, "1,4");
        site.line(&format!("import {format} t.{format} --state --replace"));
        assert_eq!(step(format, "2,3"), wanted, "{format}");
    }
}
