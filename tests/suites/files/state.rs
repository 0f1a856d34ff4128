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
            "--kind hashed --key-type string --dtype f16",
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
    site.dev.process().kill();
    site.dev.restart();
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
    assert!(
        site.line("export ftrl bare.npz")
            .contains("optimizer state is left out")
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
